g++ -g -O0 -pthread -o ../bin/journal journal.cpp
g++ -g -O0 -pthread -o ../bin/heartbeats heartbeats.cpp
g++ -g -O0 -pthread -o ../bin/reminders reminders.cpp
gcc -g -O2 -o ../bin/thumbnails thumbnails.c
