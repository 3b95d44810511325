// The server of callers.py, with a goroutine for each connection. Usage: callers UPSTREAM_PORT
package main

import (
	"fmt"
	"net"
	"os"
)

func serve(client net.Conn) {
	defer client.Close()
	buffer := make([]byte, 4096)
	for {
		if _, err := client.Read(buffer); err != nil {
			return
		}
		var count int
		fmt.Sscanf(string(buffer), "GET /calls/%d", &count)
		upstream, _ := net.Dial("tcp", "127.0.0.1:"+os.Args[1])
		for i := 0; i < count; i++ {
			fmt.Fprintf(upstream, "GET /for/%c HTTP/1.1\r\n\r\n", 'a'+count)
			upstream.Read(buffer)
		}
		upstream.Close()
		fmt.Fprint(client, "HTTP/1.1 204 No Content\r\n\r\n")
	}
}

func main() {
	listener, _ := net.Listen("tcp", "127.0.0.1:0")
	fmt.Printf("('127.0.0.1', %d)\n", listener.Addr().(*net.TCPAddr).Port)
	for {
		client, _ := listener.Accept()
		go serve(client)
	}
}
