# What happens to a node without kvtop's doing: outside.sh FUNCTION PID STATUS_PORT.
pid=$2
status_port=$3
port=$(ss -Hltnp "sport != :$status_port" | awk "/pid=$pid,/ { sub(/.*:/, \"\", \$4); print \$4 }")

drop_packets_to() {
    # The rule for local addresses comes first unless it is moved.
    ip rule add pref 10 table local 2>/dev/null && ip rule del pref 0
    ip rule add pref 5 dport "$1" blackhole
}

block_port() {
    drop_packets_to "$port"
}

block_status_port() {
    drop_packets_to "$status_port"
}

slow_link() {
    tc qdisc add dev lo root handle 1: htb
    tc class add dev lo parent 1: classid 1:1 htb rate 400kbit
    tc filter add dev lo parent 1: u32 match ip dport "$port" 0xffff flowid 1:1
}

limit_file_size() {
    prlimit --pid "$pid" --fsize=0
}

# It gets the lowest priority, and a busy neighbor on its CPU.
starve() {
    taskset -apc 0 "$pid" >/dev/null
    renice -n 19 -p "$pid" >/dev/null
    taskset -c 0 python3 -c 'while True: pass' >/dev/null 2>&1 &
}

"$1"
