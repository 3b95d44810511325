// replicated_log PORT [NAME=NUMBER]...: a replicated log in three processes, with planted faults.
//
// Its client is client.py. All options are 0 by default:
//
//	tick   the applier looks for committed entries every so many ms
//	index  applying an entry sleeps for so many ms
//	slow   a sync of a follower takes so many ms
//	dial   each message has a connection of its own
//	dead   the second follower is never started
//	nap    an unrelated goroutine sleeps for so many ms at a time
package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/rpc"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"
)

const lifetime = 2 * time.Minute

var (
	options = map[string]int{}
	port    int
	file    *os.File
)

func ms(name string) time.Duration { return time.Duration(options[name]) * time.Millisecond }
func address(member int) string    { return fmt.Sprint("127.0.0.1:", port+member) }

//go:noinline
func persist() {
	block := make([]byte, 200_000)
	for until := time.Now().Add(ms("slow")); time.Now().Before(until); file.Sync() {
		file.WriteAt(block, 0)
	}
}

type Follower struct{}

func (Follower) Append(entries int, ok *bool) error {
	if options["slow"] > 0 {
		persist()
	}
	return nil
}

func replicate(member int, entries chan chan bool) {
	var peer *rpc.Client
	for stored := range entries {
		if peer == nil {
			if peer, _ = rpc.DialHTTP("tcp", address(member)); peer == nil {
				continue
			}
		}
		peer.Call("Follower.Append", 1, new(bool))
		stored <- true
		if options["dial"] > 0 {
			peer.Close()
			peer = nil
		}
	}
}

//go:noinline
func updateIndex() { time.Sleep(ms("index")) }

func applyLoop(committed chan chan bool) {
	ticks := time.Tick(ms("tick"))
	for {
		count := 1
		if ticks != nil {
			<-ticks
			count = len(committed)
		}
		for ; count > 0; count-- {
			applied := <-committed
			updateIndex()
			applied <- true
		}
	}
}

func serve(client net.Conn, followers []chan chan bool, committed chan chan bool) {
	for {
		if _, err := io.ReadFull(client, make([]byte, 16)); err != nil {
			return
		}
		stored, applied := make(chan bool, 2), make(chan bool, 1)
		for _, follower := range followers {
			follower <- stored
		}
		<-stored
		committed <- applied
		<-applied
		client.Write(make([]byte, 24))
	}
}

// waitFor keeps the leader from starting before a follower listens.
func waitFor(member int) {
	for ; ; time.Sleep(10 * time.Millisecond) {
		if connection, err := net.Dial("tcp", address(member)); err == nil {
			connection.Close()
			return
		}
	}
}

func main() {
	time.AfterFunc(lifetime, func() { os.Exit(0) })
	port, _ = strconv.Atoi(os.Args[1])
	for _, word := range os.Args[2:] {
		name, value, _ := strings.Cut(word, "=")
		options[name], _ = strconv.Atoi(value)
	}
	member, isMember := options["member"]
	if !isMember {
		for member = 2 - options["dead"]; member >= 0; member-- {
			exec.Command(os.Args[0], append(os.Args[1:], fmt.Sprint("member=", member))...).Start()
			waitFor(member)
		}
		time.Sleep(lifetime)
	}
	file, _ = os.CreateTemp(".", "log")
	listener, _ := net.Listen("tcp", address(member))
	if member > 0 {
		rpc.Register(Follower{})
		http.Serve(listener, rpc.DefaultServer)
	}
	followers := []chan chan bool{make(chan chan bool, 100), make(chan chan bool, 100)}
	committed := make(chan chan bool, 100)
	go replicate(1, followers[0])
	go replicate(2, followers[1])
	go applyLoop(committed)
	go func(ms int) {
		for ms > 0 {
			time.Sleep(time.Duration(ms) * time.Millisecond)
		}
	}(options["nap"])
	for {
		client, _ := listener.Accept()
		go serve(client, followers, committed)
	}
}
