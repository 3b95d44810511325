// Two goroutines take two mutexes in opposite orders. A heartbeat keeps the runtime from noticing.
package main

import (
	"sync"
	"time"
)

//go:noinline
func move(from, to *sync.Mutex) {
	from.Lock()
	defer from.Unlock()
	time.Sleep(200 * time.Millisecond)
	to.Lock()
	defer to.Unlock()
}

var garbage []byte

func main() {
	var shop, depot sync.Mutex
	go move(&shop, &depot)
	go move(&depot, &shop)
	for range time.Tick(100 * time.Millisecond) {
		garbage = make([]byte, 1<<20)
	}
}
