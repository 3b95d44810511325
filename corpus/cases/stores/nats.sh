# Runs node 0, 1 or 2 of a cluster.
exec nats-server -a 127.0.0.1 -p "800$1" -n "n$1" -js -sd "nats/n$1" --profile "802$1" \
    --cluster_name shop --cluster "nats://127.0.0.1:801$1" \
    --routes nats://127.0.0.1:8010,nats://127.0.0.1:8011,nats://127.0.0.1:8012
