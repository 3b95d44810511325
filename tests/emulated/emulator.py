"""Runs a shell script on a system of ``scripts/emulated-image.sh``, in QEMU."""

from __future__ import annotations

import compileall
import os
import shutil
import subprocess
from pathlib import Path

from msgspec import Struct

REPOSITORY = Path(__file__).parents[2]
PROGRAMS = Path(__file__).with_name("programs")
_QEMU_OPTIONS = "-m", "2G", "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot"
_KERNEL_OPTIONS = (
    "root=/dev/nvme0n1 rootwait rw init=/init quiet panic=-1"
    " mitigations=off cryptomgr.notests"  # Both are slow to emulate.
)
_BOARDS_AND_CONSOLES = {"aarch64": ("virt", "ttyAMA0"), "x86_64": ("q35", "ttyS0")}


class Machine(Struct, frozen=True):
    """An emulated machine with one CPU."""

    architecture: str
    cpu: str
    kernel: str = "*"
    """The kernel version to boot, such as "6.1", if the system has several."""
    ns_per_instruction: int = 1
    """The emulated time that each instruction takes, regardless of the host's speed. It must be a
    power of two."""
    has_counters: bool = False
    """Whether the processor counts one cycle and one instruction in each nanosecond."""


def start(name: str, command: str) -> str:
    """Return shell code that starts a program, and waits for its first line of output.

    The code sets $NAME to that line, and $NAME_pid to the PID.
    """
    return f"""
        mkfifo /tmp/{name}
        {command} >/tmp/{name} &
        {name}_pid=$!
        read -r {name} </tmp/{name}
    """


def attach(options: str) -> str:
    """Return shell code that profiles the program "target", and records to out/run.kvtop."""
    return f"""
        # Whatever the target did while kvtop starts would have to be emulated too.
        kill -STOP $target_pid
        (until [ -e out/run.kvtop ]; do sleep 0.2; done; kill -CONT $target_pid) &
        kvtop --once {options} -o out/run.kvtop --attach $target_pid
    """


def line_with(source: str, comment: str) -> int:
    """Return the number of the line that ends with a comment, in one of the programs."""
    lines = (PROGRAMS / source).read_text().splitlines()
    [number] = (n for n, line in enumerate(lines, 1) if line.rstrip(" */").endswith(f" {comment}"))
    return number


def run_emulated(machine: Machine, directory: Path, script: str) -> str:
    """Boot a machine, run a script as root in a copy of a directory, and return its output.

    The script can call ``kvtop``, and must succeed. The files that it writes to out/ are copied
    back. Its errors and those of the kernel are printed.
    """
    assert compileall.compile_dir(REPOSITORY / "kvtop", quiet=1)
    shutil.copytree(REPOSITORY / "kvtop", directory / "kvtop")
    (directory / "script").write_text(script)
    out = directory / "out"
    out.mkdir()
    disk = directory.with_suffix(".ext4")
    _run_tool("mke2fs", "-q", "-t", "ext4", "-d", directory, disk, "256M")
    _boot(machine, disk)
    out.rmdir()
    _run_tool("debugfs", "-R", f'rdump out "{directory}"', disk)
    disk.unlink()
    output = (out / "output").read_text()
    assert (out / "succeeded").exists(), output
    return output


def _boot(machine: Machine, disk: Path) -> None:
    image = REPOSITORY / ".venv/emulated" / machine.architecture
    [kernel] = image.glob(f"vmlinuz-{machine.kernel}.*")
    board, console = _BOARDS_AND_CONSOLES[machine.architecture]
    _run_tool(
        *(f"qemu-system-{machine.architecture}", *_QEMU_OPTIONS),
        *(
            "-machine",
            board,
            "-cpu",
            f"{machine.cpu},pmu={'on' if machine.has_counters else 'off'}",
        ),
        *("-icount", f"shift={machine.ns_per_instruction.bit_length() - 1}"),
        *("-kernel", kernel, "-append", f"{_KERNEL_OPTIONS} console={console}"),
        *("-drive", f"id=root,if=none,format=raw,snapshot=on,file={image / 'root.ext4'}"),
        *("-drive", f"id=work,if=none,format=raw,file={disk}"),
        # Linux 6.12 would number two NVMe disks in either order, and so could boot the wrong one.
        *("-device", "nvme,serial=kvtop,drive=root", "-device", "virtio-blk-pci,drive=work"),
    )


def _run_tool(*command: str | Path) -> None:
    environment = os.environ | {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
    subprocess.run(command, stdin=subprocess.DEVNULL, env=environment, check=True)
