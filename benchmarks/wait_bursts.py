"""What a look at the waits costs: ``python benchmarks/wait_bursts.py``; needs Redis.

While kvtop watches compiled programs it records for two seconds in 242 where their threads wait.
Here that is done to a Redis whose only client waits for each answer, which is hardly more than
switching. A line a round: the switches a second, the CPU time of kvtop and its perfs for one such
look and as a share of all the time, and the requests a second, compared with the seconds before.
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

PORT = "16399"


@contextmanager
def running(*command: str) -> Iterator[subprocess.Popen[bytes]]:
    """A program until the end of the block."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as program:
        try:
            yield program
        finally:
            program.terminate()


def requests() -> int:
    """How many Redis has answered."""
    command = ["redis-cli", "-p", PORT, "info", "stats"]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return int(text.partition("total_commands_processed:")[2].split()[0])


def own_cpu() -> float:
    """CPU seconds of this process and its children that have ended."""
    return sum(os.times()[:4])


async def requests_a_second() -> float:
    """During the length of a look."""
    before, began = requests(), time.monotonic()
    await asyncio.sleep(WAIT_BURST_SECONDS)
    return (requests() - before) / (time.monotonic() - began)


async def measure(pid: int) -> None:
    """One round."""
    (switches,) = [rate for rate in (await switch_rates([pid])).values() if rate > 1]
    alone = await requests_a_second()
    came, waits = asyncio.Event(), 0

    def emit(event: Event) -> None:
        nonlocal waits
        if isinstance(event, WaitBatch):
            waits += len(event.samples)
            came.set()

    before = own_cpu()
    look = asyncio.create_task(OffCpu(StackTable(), [pid], SubstituteFiles()).run(emit))
    await came.wait()
    beside = await requests_a_second()
    await cancel(look)
    took = own_cpu() - before
    share = took / (WAIT_BURST_SECONDS + SECONDS_BETWEEN_WAIT_BURSTS)
    print(
        f"{switches:7,.0f} switches/s   {took:5.2f} s of CPU, {share:.2%} of a core   "
        f"requests {beside / alone:.2f} of {alone:,.0f}/s   {waits} waits"
    )


async def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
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
