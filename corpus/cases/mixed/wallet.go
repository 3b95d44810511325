package main

import (
	"io"
	"log"
	"net/http"
	"path"
	"sync"
)

type Accounts struct {
	mutex  sync.Mutex
	latest map[string][]byte
}

func download(id string) ([]byte, error) {
	response, err := http.Get("http://127.0.0.1:8002/v1/accounts/" + id)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	return io.ReadAll(response.Body)
}

func (accounts *Accounts) refresh(id string) ([]byte, error) {
	accounts.mutex.Lock()
	defer accounts.mutex.Unlock()
	account, err := download(id)
	accounts.latest[id] = account
	return account, err
}

func (accounts *Accounts) showBalance(response http.ResponseWriter, request *http.Request) {
	account, err := accounts.refresh(path.Base(request.URL.Path))
	if err != nil {
		http.Error(response, err.Error(), http.StatusBadGateway)
		return
	}
	response.Write(account)
}

func showFees(response http.ResponseWriter, request *http.Request) {
	io.WriteString(response, `{"percent": 2}`)
}

func main() {
	accounts := &Accounts{latest: map[string][]byte{}}
	http.HandleFunc("/balance/", accounts.showBalance)
	http.HandleFunc("/fees", showFees)
	log.Fatal(http.ListenAndServe("127.0.0.1:8000", nil))
}
