g++ -O2 -g -pthread -o ../bin/store store.cpp
