# Runs node 0, 1 or 2 of a cluster.
exec etcd --name "n$1" --data-dir "etcd/n$1" --max-txn-ops 5000 --enable-pprof \
    --listen-client-urls "http://127.0.0.1:800$1" --advertise-client-urls "http://127.0.0.1:800$1" \
    --listen-peer-urls "http://127.0.0.1:801$1" --initial-advertise-peer-urls "http://127.0.0.1:801$1" \
    --initial-cluster n0=http://127.0.0.1:8010,n1=http://127.0.0.1:8011,n2=http://127.0.0.1:8012
