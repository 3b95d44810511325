"""What the whole of kvtop costs, in a real terminal: CPU, memory, time to first data.

``python benchmarks/screen_cost.py [--seconds 60] [-- KVTOP OPTIONS]`` runs kvtop
on a pseudo-terminal of 120x40 and reads /proc: CPU of kvtop itself, of its perf processes and of
its Python sampler as per cent of one core, and RSS. The cluster and its clients are left out.
``--threads 192`` attaches it to a Python program with so many idle threads and a busy one,
``--tasks 1000`` to one with so many idle tasks of asyncio.
``--watch`` measures ``kvtop watch``, which has no screen.
"""

from __future__ import annotations

import argparse
import compileall
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import tempfile
import termios
import time
from fcntl import ioctl
from pathlib import Path

import psutil
import pyte

import kvtop

COLUMNS, ROWS = 120, 40
SAMPLES = "[1-9][0-9.]*k? samples of "
"""Below the hot symbols."""
IDLE = """
import asyncio, sys, threading, time

def wait(depth):
    wait(depth - 1) if depth else threading.Event().wait()

async def tasks(count):
    await asyncio.gather(*(asyncio.Event().wait() for _ in range(count)))

threading.Thread(target=asyncio.run, args=(tasks(int(sys.argv[2])),), daemon=True).start()
for _ in range(int(sys.argv[1])):
    threading.Thread(target=wait, args=(10,), daemon=True).start()
print(1, flush=True)
while True:
    sum(range(100_000))
    time.sleep(0.01)
"""
_CONTROL = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*|.)|[\x00-\x1f]")


class Run:
    """kvtop on a pseudo-terminal of its own."""

    def __init__(self, options: list[str], checkout: str = ".") -> None:
        self._drawn = bytearray()
        """All that came. A terminal emulator in Python would take the CPU that kvtop needs."""
        self.started = time.monotonic()
        self.pid, self.fd = pty.fork()
        if not self.pid:
            os.chdir(checkout)
            for name in ("COLUMNS", "LINES"):
                os.environ.pop(name, None)
            os.environ |= {"TERM": "xterm-256color", "COLORTERM": "truecolor"}
            os.execv(sys.executable, [sys.executable, "-m", "kvtop", *options])
        ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))

    def read(self, seconds: float) -> None:
        """Take what kvtop draws for so long."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            if select.select([self.fd], [], [], left)[0]:
                self._drawn += os.read(self.fd, 1 << 16)

    def wait_for(self, pattern: str, seconds: float = 20.0) -> float:
        """Seconds from the start until it has been drawn."""
        while time.monotonic() - self.started < seconds:
            if re.search(pattern.encode(), _CONTROL.sub(b"", self._drawn)):
                return time.monotonic() - self.started
            self.read(0.01)
        raise SystemExit(f"{pattern!r} did not appear:\n" + "\n".join(self.screen()))

    def screen(self) -> list[str]:
        """The lines of the screen as they are now."""
        screen = pyte.Screen(COLUMNS, ROWS)
        pyte.ByteStream(screen).feed(bytes(self._drawn))
        return list(screen.display)

    def mine(self) -> tuple[psutil.Process, list[psutil.Process]]:
        """kvtop's own process, and those of perf."""
        process = psutil.Process(self.pid)
        children = process.children()
        return process, [c for c in children if c.name() in ("perf", "stdbuf")]

    def spied(self) -> float:
        """CPU seconds of the Python sampler: hardly anything else of kvtop's ends while it runs."""
        process = psutil.Process(self.pid)
        times = process.cpu_times()
        running = [child for child in process.children() if "python.sampler" in child.cmdline()[-1]]
        return times.children_user + times.children_system + seconds_of(running)

    def stop(self, key: bytes = b"q") -> None:
        """Leave by the key."""
        os.write(self.fd, key)
        end = time.monotonic() + 10
        while time.monotonic() < end:
            try:
                self.read(0.1)
            except OSError:
                break
        pid, _ = os.waitpid(self.pid, os.WNOHANG)
        if not pid:
            os.kill(self.pid, signal.SIGTERM)
            os.waitpid(self.pid, 0)


def seconds_of(processes: list[psutil.Process]) -> float:
    """CPU seconds used so far."""
    return sum(sum(p.cpu_times()[:2]) for p in processes)


def main() -> None:
    """Run and print."""
    # As an installation does: without bytecode a start takes half as much CPU again.
    compileall.compile_dir(Path(kvtop.__file__).parent, quiet=1)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--threads", type=int, default=0)
    parser.add_argument("--tasks", type=int, default=0)
    parser.add_argument("--watch", action="store_true")
    parser.add_argument("options", nargs="*", help="options of kvtop, after --")
    arguments = parser.parse_args()
    options = arguments.options
    if arguments.watch:
        directory = tempfile.TemporaryDirectory()
        options = ["watch", "--output", directory.name, *options]
    if arguments.threads or arguments.tasks:
        command = [sys.executable, "-c", IDLE, str(arguments.threads), str(arguments.tasks)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as program:
            assert program.stdout is not None and program.stdout.readline()
            try:
                measure([*options, "--attach", str(program.pid)], arguments.seconds)
            finally:
                program.kill()
    else:
        measure(options, arguments.seconds)


def measure(options: list[str], seconds: float) -> None:
    """Run kvtop so long, and print what it cost."""
    run = Run(options)
    if options[:1] == ["watch"]:
        run.wait_for("Watching")
        run.read(30)  # The Python sampler begins with a burst.
        tell(run, seconds)
        run.stop(b"\x03")
        return
    attached = "--attach" in options
    print(f"screen drawn after     {run.wait_for('q quit'):6.2f} s")
    if not attached:
        print(f"requests shown after   {run.wait_for('requests/s +[1-9]'):6.2f} s")
    print(f"hot symbols after      {run.wait_for(SAMPLES):6.2f} s")
    print(f"CPU of kvtop until then{seconds_of([psutil.Process(run.pid)]):6.2f} s")
    run.read(10)
    tell(run, seconds)
    print(run.screen()[0].strip())
    run.stop()


def tell(run: Run, seconds: float) -> None:
    """Print what it costs in each minute."""
    own, perf = run.mine()
    print("   at    kvtop CPU   perf CPU    sampler    total   kvtop RSS   perf RSS")
    rounds = max(1, round(seconds / 60))
    for _ in range(rounds):
        before = time.monotonic(), seconds_of([own]), seconds_of(perf), run.spied()
        run.read(seconds / rounds)
        span = time.monotonic() - before[0]
        mine = 100 * (seconds_of([own]) - before[1]) / span
        theirs = 100 * (seconds_of(perf) - before[2]) / span
        spied = 100 * (run.spied() - before[3]) / span
        rss = sum(p.memory_info().rss for p in perf)
        at, total = time.monotonic() - run.started, mine + theirs + spied
        print(
            f"{at:5.0f} s  {mine:8.1f} %  {theirs:7.1f} %  {spied:7.1f} %  {total:6.1f} %  "
            f"{own.memory_info().rss / 2**20:6.0f} MiB  {rss / 2**20:5.0f} MiB"
        )


if __name__ == "__main__":
    main()
