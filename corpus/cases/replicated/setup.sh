g++ -O2 -g -pthread -o ../bin/store store.cpp
go build -o ../bin/replicated_log replicated_log.go
