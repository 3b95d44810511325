"""The machine's memory, disks and network, read from a made-up /proc and /sys."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.collectors.proc import devices
from kvtop.collectors.proc.devices import DeviceMonitor
from kvtop.model.events import MachineActivity
from tests.machine import on_machine

pytestmark = pytest.mark.live

TWO_SECONDS = MachineActivity(time=10.0, interval=2.0, busy_cores=0.0, cpus=1)
MEMORY_KIB = {
    "MemTotal": 1000,
    "MemFree": 100,
    "MemAvailable": 600,
    "Active": 1,
    "Inactive": 1,
    "Buffers": 10,
    "Cached": 200,
    "SReclaimable": 30,
    "Shmem": 1,
    "SwapTotal": 500,
    "SwapFree": 450,
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Return a directory with an empty proc, and a sys that has the hardware sda and eth0."""
    for directory in ("proc/net", "sys/block/sda/device", "sys/class/net/eth0/device"):
        (tmp_path / directory).mkdir(parents=True)
    return tmp_path


def measure(root: Path, file: str, before: str, after: str) -> MachineActivity:
    """Return the activity while a file of /proc changes."""

    def two_readings() -> MachineActivity:
        devices._is_hardware.cache_clear()
        (root / "proc" / file).write_text(before)
        monitor = DeviceMonitor()
        (root / "proc" / file).write_text(after)
        return monitor.add_to(TWO_SECONDS)

    return on_machine({"/proc": root / "proc", "/sys": root / "sys"}, two_readings)


def diskstats(read_sectors: int, written_sectors: int, busy_ms: int) -> str:
    counters = f"0 0 {read_sectors} 0 0 0 {written_sectors} 0 0 {busy_ms} 0"
    return f"8 0 sda {counters}\n8 1 sda1 {counters}\n"


def net_dev(received: int, sent: int) -> str:
    counters = f"{received} 0 0 0 0 0 0 0 {sent} 0 0 0 0 0 0 0"
    return "\n\n" + "".join(f"{name}: {counters}\n" for name in ("lo", "eth0", "veth0"))


def test_memory_that_can_be_reclaimed_is_not_used(root: Path) -> None:
    meminfo = "".join(f"{name}: {size} kB\n" for name, size in MEMORY_KIB.items())
    (root / "proc/vmstat").write_text("pswpin 0\npswpout 0\npgfault 0\n")

    activity = measure(root, "meminfo", meminfo, meminfo)

    assert (activity.memory_total, activity.memory_used) == (1000 << 10, 400 << 10)
    assert (activity.memory_cached, activity.swap_used) == (240 << 10, 50 << 10)


def test_a_partition_does_not_count_beside_its_disk(root: Path) -> None:
    activity = measure(root, "diskstats", diskstats(1, 1, 1), diskstats(5, 9, 501))

    assert (activity.disk, activity.disk_busy_share) == ("sda", 0.25)
    assert (activity.disk_read_rate, activity.disk_write_rate) == (1024, 2048)


def test_only_real_interfaces_count(root: Path) -> None:
    activity = measure(root, "net/dev", net_dev(1, 1), net_dev(201, 601))

    assert (activity.receive_rate, activity.send_rate) == (100, 300)


@pytest.mark.parametrize("are_real", [True, False])
@pytest.mark.parametrize(
    "links",
    [
        pytest.param({"veth0/master": "eth0", "eth0/lower_veth0": "veth0"}, id="enslaved"),
        pytest.param({"veth0/lower_eth0": "eth0"}, id="stacked"),
    ],
)
def test_traffic_that_passes_two_interfaces_counts_once(
    root: Path, links: dict[str, str], are_real: bool
) -> None:
    interfaces = root / "sys/class/net"
    (interfaces / "veth0/device").mkdir(parents=True)
    if not are_real:
        for device in interfaces.glob("*/device"):
            device.rmdir()
    for link, target in links.items():
        (interfaces / link).symlink_to(f"../{target}")

    activity = measure(root, "net/dev", net_dev(1, 1), net_dev(201, 601))

    assert (activity.receive_rate, activity.send_rate) == (100, 300)
