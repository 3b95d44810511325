// A discussion forum.
package main

import (
	"encoding/json"
	"fmt"
	"html"
	"log"
	"net/http"
	"regexp"
	"strconv"
	"strings"
)

type post struct {
	Author string
	Body   string
}

var markup = [][2]string{
	{`\*\*([^*]{1,80})\*\*`, "<b>$1</b>"},
	{`@([a-zA-Z0-9_]{2,30})`, `<a href="/users/$1">@$1</a>`},
	{`https?://[\w.-]{3,60}(/[\w./-]*)?`, `<a href="$0">$0</a>`},
}

var posts []post

func format(body string) string {
	body = html.EscapeString(body)
	for _, rule := range markup {
		body = regexp.MustCompile(rule[0]).ReplaceAllString(body, rule[1])
	}
	return body
}

func number(request *http.Request) int {
	value, _ := strconv.Atoi(request.URL.Path[strings.LastIndex(request.URL.Path, "/")+1:])
	return value
}

func showTopic(writer http.ResponseWriter, request *http.Request) {
	var page []post
	for _, one := range posts[number(request):][:300] {
		page = append(page, post{one.Author, format(one.Body)})
	}
	json.NewEncoder(writer).Encode(page)
}

func showUser(writer http.ResponseWriter, request *http.Request) {
	json.NewEncoder(writer).Encode(map[string]string{"name": posts[number(request)].Author})
}

func main() {
	for id := 0; id < 11000; id++ {
		body := fmt.Sprintf("Thanks @user%d, that **really** helped with part %d.", id/3, id%9)
		posts = append(posts, post{fmt.Sprintf("user%d", id), body})
	}
	http.HandleFunc("/topics/", showTopic)
	http.HandleFunc("/users/", showUser)
	log.Fatal(http.ListenAndServe("127.0.0.1:8000", nil))
}
