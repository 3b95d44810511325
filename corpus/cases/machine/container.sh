# Runs a command in a cgroup that is named like a container's, with a fifth of a core.
name=docker-$(echo reports | sha256sum | cut -c1-64).scope
if [ -d /sys/fs/cgroup/cpu ]; then
    cgroup=/sys/fs/cgroup/cpu/$name
    mkdir -p "$cgroup" && echo 20000 >"$cgroup/cpu.cfs_quota_us"
else
    cgroup=/sys/fs/cgroup/$name
    mkdir -p "$cgroup" && echo "20000 100000" >"$cgroup/cpu.max"
fi
trap 'wait; rmdir "$cgroup"; exit' TERM
sh -c 'echo $$ >"$0/cgroup.procs" && exec "$@"' "$cgroup" "$@" &
wait
rmdir "$cgroup"
