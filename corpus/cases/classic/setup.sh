g++ -g -O0 -o ../bin/nearest nearest.cpp
g++ -g -O0 -o ../bin/ranking ranking.cpp
gcc -O2 -s -o ../bin/collatz collatz.c
gcc -g -O2 -o ../bin/lookups lookups.c
gcc -g -O2 -o ../bin/doorbell doorbell.c
head -c 256M /dev/urandom >../records.bin
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout ../key.pem -out ../cert.pem

sh postgres.sh initdb --no-sync --encoding UTF8 --no-locale --auth trust
sh postgres.sh sql postgres <<SQL
create table stock as select 1 as id, 1000000 as pieces
SQL
