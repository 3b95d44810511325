#!/bin/busybox sh
# The first process of the emulated machine. It runs /work/script, and switches the machine off.
export PATH=/usr/bin:/usr/sbin:/usr/lib/jvm/default-java/bin:/busybox HOME=/tmp LANG=C.UTF-8
busybox mkdir /busybox
/bin/busybox --install -s /busybox
ln -s busybox /usr/bin/sh
printf '#!/bin/sh\nexec /opt/python/bin/python3 -m kvtop "$@"\n' >/usr/bin/kvtop && chmod +x /usr/bin/kvtop
mount -t devtmpfs devtmpfs /dev
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tracefs tracefs /sys/kernel/tracing
mount -t tmpfs tmpfs /tmp
modprobe -a virtio_pci virtio_blk
mount -t ext4 /dev/vda /work
hostname emulated
ip link set lo up
cd /work && PYTHONPATH=/work sh -e script >out/output 2>out/errors && touch out/succeeded
cat out/errors
sync
poweroff -f
