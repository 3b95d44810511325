python3 -m venv ../venv
../venv/bin/pip install 'requests~=2.32'
g++ -std=c++17 -O2 -g -pthread ledger.cpp -o ../ledger
gcc -O2 -g -pthread refresh.c -o ../refresh
go build -o ../stock stock.go
javac -d ../classes Accounts.java
