package main

import (
	"io"
	"log"
	"net/http"
	"path"

	"github.com/gomodule/redigo/redis"
)

var pool = &redis.Pool{
	MaxIdle: 50,
	Dial:    func() (redis.Conn, error) { return redis.Dial("tcp", "127.0.0.1:8004") },
}

func showJob(response http.ResponseWriter, request *http.Request) {
	connection := pool.Get()
	defer connection.Close()
	state, err := redis.Bytes(connection.Do("GET", "job:"+path.Base(request.URL.Path)))
	if err != nil {
		http.Error(response, err.Error(), http.StatusBadGateway)
		return
	}
	response.Write(state)
}

func showVersion(response http.ResponseWriter, request *http.Request) {
	io.WriteString(response, `{"version": 1}`)
}

func main() {
	http.HandleFunc("/jobs/", showJob)
	http.HandleFunc("/version", showVersion)
	log.Fatal(http.ListenAndServe("127.0.0.1:8000", nil))
}
