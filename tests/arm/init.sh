#!/bin/busybox sh
# The first process of the emulated machine. It runs /work/script, and switches the machine off.
export PATH=/usr/bin:/usr/sbin:/busybox HOME=/tmp LANG=C.UTF-8
busybox mkdir /busybox
/bin/busybox --install -s /busybox
ln -s busybox /usr/bin/sh
mount -t devtmpfs devtmpfs /dev
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /tmp
mount -t ext4 "$(findfs LABEL=work)" /work
ip link set lo up
cd /work && PYTHONPATH=/work sh -e script
sync
poweroff -f
