# Turns on swap, in compressed memory.
set -eu
[ -e /sys/block/zram0 ] || modprobe zram
if ! grep -q zram0 /proc/swaps; then
    echo 2G >/sys/block/zram0/disksize
    mkswap /dev/zram0
    swapon /dev/zram0
fi
