# Runs a command in a new cgroup: limited.sh cpu PERCENT COMMAND, or limited.sh memory MB COMMAND
controller=$1 limit=$2
shift 2
if [ -d "/sys/fs/cgroup/$controller" ]; then
    cgroup=/sys/fs/cgroup/$controller$(sed -nE "s/^[0-9]+:$controller(,.*)?://p" /proc/self/cgroup)/limited
    cpu=cpu.cfs_quota_us memory=memory.limit_in_bytes
else
    cgroup=/sys/fs/cgroup/limited
    cpu=cpu.max memory=memory.max
fi
mkdir -p "$cgroup"
case $controller in
cpu) echo "${limit}000" >"$cgroup/$cpu" ;;
memory) echo "${limit}M" >"$cgroup/$memory" ;;
esac
trap 'wait; rmdir "$cgroup"; exit' TERM
sh -c 'echo $$ >"$0/cgroup.procs" && exec "$@"' "$cgroup" "$@" &
wait
rmdir "$cgroup"
