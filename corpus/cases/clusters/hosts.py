"""Three hosts on one machine, each with its own network, disk and cgroups (version 1).

This process is the router between them. It needs root, iproute2, and TUN and loop devices.
"""

import ctypes
import fcntl
import os
import queue
import struct
import subprocess
import threading
import time
from contextlib import ExitStack
from pathlib import Path

NODES = range(3)
CLONE_NEWNET = 0x40000000
TUNSETIFF, BARE_IP_PACKETS = 0x400454CA, 0x1001


def run(line: str) -> str:
    return subprocess.run(line.split(), check=True, capture_output=True, text=True).stdout


def in_background(function, *arguments) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Hosts:
    """With ``are_apart`` false, all three share this process's network and its loopback address."""

    def __init__(self, directory: Path, are_apart: bool, cleanup: ExitStack) -> None:
        self.directory, self.are_apart, self.cleanup = directory, are_apart, cleanup
        if ctypes.CDLL(None).unshare(CLONE_NEWNET):
            raise SystemExit("this needs root")
        run("ip link set lo up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for node in NODES:
            self._make_disk(node)
            if are_apart:
                self._make_network(node)

    def address(self, node: int) -> str:
        return f"10.77.{node}.2" if self.are_apart else "127.0.0.1"

    def disk(self, node: int) -> Path:
        return self.directory / f"data{node}"

    def enter(self, node: int) -> list[str]:
        """Return what runs a command on a host."""
        return ["nsenter", f"--net=/run/netns/{self._name(node)}"] if self.are_apart else []

    def start(self, node: int, command: list[str]) -> subprocess.Popen:
        with (self.directory / f"n{node}.log").open("a") as log:
            process = subprocess.Popen([*self.enter(node), *command], stdout=log, stderr=log)
        self.cleanup.callback(lambda: (process.kill(), process.wait()))
        for controller in "cpu", "blkio":
            (self._cgroup(controller, node) / "cgroup.procs").write_text(str(process.pid))
        return process

    def limit_disk(self, node: int, per_second: int, unit: str = "iops") -> None:
        """Limit the writes to a disk. ``unit`` is "iops" or "bps"."""
        device = run(f"mountpoint -d {self.disk(node)}").strip()
        limit = self._cgroup("blkio", node) / f"blkio.throttle.write_{unit}_device"
        limit.write_text(f"{device} {per_second}")
        self.cleanup.callback(limit.write_text, f"{device} 0")

    def fill_disk(self, node: int) -> None:
        """Leave 800 kB, which lets the member go on for a while."""
        with (self.disk(node) / "backup").open("wb") as file:
            space = os.statvfs(self.disk(node))
            os.posix_fallocate(file.fileno(), 0, space.f_bavail * space.f_frsize - 800_000)

    def block_ports(self, ports: list[int]) -> None:
        """Drop the packets to these ports, for hosts that are not apart."""
        run("nft add table ip t ; add chain ip t c { type filter hook input priority 0 ; }")
        for port in ports:
            run(f"nft add rule ip t c tcp dport {port} drop")

    def limit_cpu(self, node: int, percent: int) -> None:
        limit = self._cgroup("cpu", node) / "cpu.cfs_quota_us"
        limit.write_text(str(1000 * percent))
        self.cleanup.callback(limit.write_text, "-1")

    def delay_packets(self, milliseconds: int) -> None:
        """Send what the hosts exchange through a tunnel, which gives it back late."""
        tunnel, packets = os.open("/dev/net/tun", os.O_RDWR), queue.SimpleQueue()
        fcntl.ioctl(tunnel, TUNSETIFF, struct.pack("16sH22x", b"slow", BARE_IP_PACKETS))

        def take() -> None:
            while True:
                packets.put((os.read(tunnel, 65536), time.time() + milliseconds / 1000))

        def give() -> None:
            for packet, due in iter(packets.get, None):
                time.sleep(max(0, due - time.time()))
                os.write(tunnel, packet)

        run("ip link set slow up")
        run("ip route add default dev slow table 100")
        in_background(take)
        in_background(give)
        for node in NODES:
            run(f"ip rule add iif to{node} lookup 100")

    def _name(self, node: int) -> str:
        return f"{self.directory.name}-{node}"

    def _cgroup(self, controller: str, node: int) -> Path:
        return Path("/sys/fs/cgroup", controller, self._name(node))

    def _make_disk(self, node: int) -> None:
        image = self.directory / f"disk{node}"
        run(f"mkfs.ext4 -q -m 0 -O ^has_journal {image} 1G")
        run(f"mount -m -o loop {image} {self.disk(node)}")
        self.cleanup.callback(run, f"umount -l {self.disk(node)}")
        for controller in "cpu", "blkio":
            self._cgroup(controller, node).mkdir()
            self.cleanup.callback(self._cgroup(controller, node).rmdir)

    def _make_network(self, node: int) -> None:
        name, router = self._name(node), f"10.77.{node}.1"
        run(f"ip netns add {name}")
        self.cleanup.callback(run, f"ip netns del {name}")
        run(f"ip link add name to{node} up type veth peer name eth0 netns {name}")
        run(f"ip addr add {router}/24 dev to{node}")
        for setting in (
            "link set lo up",
            "link set eth0 up",
            f"addr add {self.address(node)}/24 dev eth0",
            f"route add default via {router}",
        ):
            run(f"ip -n {name} {setting}")
