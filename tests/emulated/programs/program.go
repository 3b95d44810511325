// Computes in a function that has no frame, and sleeps in a system call, in turns.
package main

import "syscall"

var total int

//go:noinline
func compute() {
	for number := 0; number < 2_000_000; number++ {
		total += number * number
	}
}

//go:noinline
func rest() {
	syscall.Nanosleep(&syscall.Timespec{Nsec: 20_000_000}, nil)
}

//go:noinline
func work() {
	compute()
	rest()
}

func main() {
	syscall.Write(1, []byte("ready\n"))
	for {
		work()
	}
}
