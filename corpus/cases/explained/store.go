package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"time"
)

type write struct {
	key, value string
	done       chan bool
}

var writes, data = make(chan write, 100), map[string]string{}

func takeSnapshot() {
	file, _ := os.Create("snapshot.json")
	defer file.Close()
	buffer := bufio.NewWriter(file)
	json.NewEncoder(buffer).Encode(data)
	buffer.Flush()
	file.Sync()
}

func applyLoop() {
	for due := time.Tick(2 * time.Second); ; {
		select {
		case w := <-writes:
			data[w.key] = w.value
			w.done <- true
		case <-due:
			takeSnapshot()
		}
	}
}

func put(w http.ResponseWriter, r *http.Request) {
	value, _ := io.ReadAll(r.Body)
	done := make(chan bool, 1)
	writes <- write{r.URL.Path, string(value), done}
	<-done
	fmt.Fprint(w, "stored")
}

func main() {
	for n := 0; n < 150000; n++ {
		data[fmt.Sprint("key", n)] = fmt.Sprint(n * n)
	}
	go applyLoop()
	http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), http.HandlerFunc(put))
}
