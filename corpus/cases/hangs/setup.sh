python3 -m venv ../venv
../venv/bin/pip install 'requests~=2.32'
g++ -std=c++17 -O2 -g -pthread ledger.cpp -o ../ledger
gcc -O2 -g -pthread refresh.c -o ../refresh
go build -o ../stock stock.go
javac -cp /usr/share/java/log4j-1.2.jar -d ../classes Accounts.java Audit.java
