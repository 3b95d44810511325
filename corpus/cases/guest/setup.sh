# The cases would harm a machine that has other work, so they refuse one with over 2 GB.
[ "$(awk '/^MemTotal:/ { print $2 }' /proc/meminfo)" -le 2097152 ]
