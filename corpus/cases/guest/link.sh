# Brings up the virtual network card, and holds it to the speed that it reports.
set -eu
ip address replace 10.0.2.15/24 dev eth0
ip link set eth0 up
tc qdisc replace dev eth0 root tbf rate "$(cat /sys/class/net/eth0/speed)mbit" burst 32k latency 1s
