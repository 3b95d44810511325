"""Measure the cost of kvtop's periodic bursts of off-CPU sampling. Requires root and Redis.

    python -m benchmarks.wait_bursts [--rounds 5]

kvtop records where the threads of a compiled program wait for 2 out of every 242 seconds. The
target here is a worst case: a Redis with one closed-loop client, which does little but switch.

Each round prints the context switch rate, the CPU time of kvtop and perf for one burst and as a
long-term share, and the request rate relative to the seconds before the burst.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from kvtop.collectors.off_cpu.collector import OffCpu, switch_rates
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.events import Event, WaitBatch
from kvtop.profile.stacks import StackTable
from kvtop.session.collectors import SECONDS_BETWEEN_WAIT_BURSTS, WAIT_BURST_SECONDS
from kvtop.util.async_tasks import cancel
from kvtop.workload.supervisor.plan import free_ports

PORT = str(free_ports(1)[0])


@contextmanager
def running(*command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program for the duration of the block."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as program:
        try:
            yield program
        finally:
            program.terminate()


def request_count() -> int:
    """Return the number of commands that Redis has processed."""
    command = ["redis-cli", "-p", PORT, "info", "stats"]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return int(text.partition("total_commands_processed:")[2].split()[0])


def own_cpu() -> float:
    """Return the CPU seconds of this process and of its exited children."""
    return sum(os.times()[:4])


async def request_rate() -> float:
    """Measure the request rate for the length of one burst."""
    before, started_at = request_count(), time.monotonic()
    await asyncio.sleep(WAIT_BURST_SECONDS)
    return (request_count() - before) / (time.monotonic() - started_at)


async def measure(pid: int) -> None:
    """Measure one burst and print a line."""
    switches = sum((await switch_rates([pid])).values())
    rate_before = await request_rate()
    has_samples, waits = asyncio.Event(), 0

    def emit(event: Event) -> None:
        nonlocal waits
        if isinstance(event, WaitBatch):
            waits += len(event.samples)
            has_samples.set()

    before = own_cpu()
    burst = asyncio.create_task(OffCpu(StackTable(), [pid], SubstituteFiles()).run(emit))
    await has_samples.wait()
    rate_during = await request_rate()
    await cancel(burst)
    cpu_used = own_cpu() - before
    share = cpu_used / (WAIT_BURST_SECONDS + SECONDS_BETWEEN_WAIT_BURSTS)
    print(
        f"{switches:7,.0f} switches/s   {cpu_used:5.2f} s of CPU, {share:.2%} of a core   "
        f"requests {rate_during / rate_before:.2f} of {rate_before:,.0f}/s   {waits} waits"
    )


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    if os.geteuid() != 0:
        parser.error("sampling context switches needs root; run it with sudo")
    server = ("redis-server", "--port", PORT, "--bind", "127.0.0.1", "--save", "")
    client = ("redis-benchmark", "-p", PORT, "-c", "1", "-n", "100000000", "-t", "get", "-q")
    with running(*server) as redis:
        await asyncio.sleep(1)
        with running(*client):
            await asyncio.sleep(1)
            for _ in range(rounds):
                await measure(redis.pid)


if __name__ == "__main__":
    asyncio.run(main())
