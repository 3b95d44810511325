"""Runs a shell script on the AArch64 system of ``scripts/arm-image.sh``, in QEMU."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
IMAGE = REPOSITORY / ".venv/arm"
PLAIN_CPU = "cortex-a72"
SIGNING_CPU = "max,pauth-impdef=on,sve=off"
"""It has pointer authentication, which is slow to emulate."""
_DEBIAN_PYTHON = "/usr/bin/python3"
"""It has the version of the emulated one."""
_MACHINE = (
    *("-machine", "virt", "-m", "2G", "-nic", "none", "-nographic", "-no-reboot"),
    # An instruction takes 1 ns on the machine's clock, however slow or busy the host is.
    *("-icount", "shift=0"),
)
_KERNEL_OPTIONS = "root=/dev/nvme0n1 rootwait rw init=/init console=ttyAMA0 quiet panic=-1"


def run_emulated(directory: Path, script: str, cpu: str) -> None:
    """Boot the machine, and run a script as root in a copy of a directory, with ``kvtop``.

    The files that it writes to out/ are copied back. Its output is printed.
    """
    subprocess.run([_DEBIAN_PYTHON, "-m", "compileall", "-q", REPOSITORY / "kvtop"], check=True)
    shutil.copytree(REPOSITORY / "kvtop", directory / "kvtop")
    (directory / "script").write_text(f'kvtop() {{ python3 -m kvtop "$@"; }}\n{script}')
    (directory / "out").mkdir()
    disk = directory.with_suffix(".ext4")
    _run_tool("mke2fs", "-q", "-t", "ext4", "-L", "work", "-d", directory, disk, "256M")
    _run_tool(
        *("qemu-system-aarch64", *_MACHINE, "-cpu", f"{cpu},pmu=off", "-kernel", IMAGE / "kernel"),
        *("-append", _KERNEL_OPTIONS),
        *("-drive", f"id=root,if=none,format=raw,snapshot=on,file={IMAGE / 'root.ext4'}"),
        *("-drive", f"id=work,if=none,format=raw,file={disk}"),
        *("-device", "nvme,serial=kvtop"),
        *("-device", "nvme-ns,drive=root", "-device", "nvme-ns,drive=work"),
    )
    (directory / "out").rmdir()
    _run_tool("debugfs", "-R", f'rdump out "{directory}"', disk)
    disk.unlink()


def _run_tool(*command: str | Path) -> None:
    environment = os.environ | {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
    subprocess.run(command, stdin=subprocess.DEVNULL, env=environment, check=True)
