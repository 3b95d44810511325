gcc -O2 -g -o ../bin/cache "$PWD/cache.c"
