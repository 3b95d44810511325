# Makes PostgreSQL and the API reachable on another host, 10.213.7.2.
set -eu
mkdir -p /run/netns
mount -t tmpfs none /run/netns # so that the name ends with the case's mount namespace
ip netns add far
ip link add far type veth peer name eth0 netns far
ip address add 10.213.7.1/30 dev far
ip link set far up
ip -n far address add 10.213.7.2/30 dev eth0
ip -n far link set eth0 up
exec python wire.py far 10.213.7.2 5432:8003 80:8002
