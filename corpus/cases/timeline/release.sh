# Spends 2.5 of its 3 s in one child that uses no CPU time.
seq 1000000 > numbers.txt
gzip -f numbers.txt
sleep 2.5
sha256sum numbers.txt.gz
