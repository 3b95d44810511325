g++ -g -O2 -pthread -o ../bin/stress stress.cpp
