# Runs node 0, 1 or 2 of a cluster.
exec ../conda/bin/consul agent -server -bootstrap-expect 3 -node "n$1" -data-dir "consul/n$1" -bind 127.0.0.1 \
    -http-port "800$1" -server-port "801$1" -serf-lan-port "802$1" -serf-wan-port -1 -dns-port -1 \
    -retry-join 127.0.0.1:8020 -retry-interval 300ms -disable-host-node-id \
    -hcl 'disable_update_check = true' -hcl 'performance { raft_multiplier = 1 }'
