python3 -m venv ../venv
../venv/bin/pip install pysyncobj==0.3.14
g++ -std=c++17 -O2 -g -pthread -o ../bin/join-server join.cpp
g++ -std=c++17 -O2 -g -pthread -o ../bin/inodes inodes.cpp -lrocksdb
gcc -O2 -shared -fPIC -o ../bin/_pack.so pack.c -lz
GO111MODULE=off GOPATH=/usr/share/gocode go build -o ../bin/console console.go
GO111MODULE=off go build -o ../bin/store store.go
../bin/inodes fill
mv data ..
