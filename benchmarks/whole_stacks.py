"""How many of the cluster's stacks reach their thread's start, with faults under way.

python benchmarks/whole_stacks.py [--seconds 600] [--rate 1000] [--every 30]

Runs kvtop's session without a screen. Every so many seconds the leader is killed and started
anew; each restart brings a new process, whose functions are compiled and told again.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from contextlib import suppress

from kvtop.config.settings import Config
from kvtop.profile.ring import SampleFilter
from kvtop.session import make_session
from kvtop.session.base import FaultError
from kvtop.session.local import LocalSession
from kvtop.workload.supervisor.protocol import Kill, Restart


async def watch(session: LocalSession, seconds: float, every: float) -> int:
    """Kill and restart leaders until the time is over; how often that was done."""
    end, restarts = time.monotonic() + seconds, 0
    while (left := end - time.monotonic()) > 0:
        await asyncio.sleep(min(every, left))
        leader = session.state.cluster.leader
        if leader is not None and time.monotonic() < end:
            with suppress(FaultError):
                session.inject(Kill(leader))
                await asyncio.sleep(1)
                session.inject(Restart(leader))
                restarts += 1
    return restarts


async def measure(seconds: float, rate: int, every: float) -> None:
    """Run, and print the shares."""
    session = make_session(Config(rate=rate))
    try:
        await session.start()
        begun = time.monotonic()
        restarts = await watch(session, seconds, every)
        await asyncio.sleep(2)
    finally:
        await session.stop()
    ring, table = session.state.ring, session.state.table
    stats = session.state.pipeline
    assert stats is not None
    print(
        f"{stats.samples:,} samples in {time.monotonic() - begun:.0f} s, {restarts} restarts, "
        f"lost {stats.lost}; whole {100 * (1 - stats.truncated / stats.samples):.2f} %, "
        f"leaf named {100 * (1 - stats.unsymbolized / stats.samples):.2f} %"
    )
    for flaw in stats.stack_issues[:6]:
        print(f"  {flaw.samples:6,} {flaw.kind}: {flaw.cause}; {flaw.hint}")
    by_label: dict[str, tuple[int, int]] = {}
    for sample, label, _ in ring.iter_samples(SampleFilter()):
        count, broken = by_label.get(label, (0, 0))
        by_label[label] = count + 1, broken + table.is_truncated(sample.stack)
    for label, (count, broken) in sorted(by_label.items()):
        print(f"  {label:<24} {count:7,} samples, whole {100 * (1 - broken / count):.2f} %")


def main() -> None:
    """Read the command line and run."""
    arguments = argparse.ArgumentParser()
    arguments.add_argument("--seconds", type=float, default=600)
    arguments.add_argument("--rate", type=int, default=0)
    arguments.add_argument("--every", type=float, default=30)
    options = arguments.parse_args()
    asyncio.run(measure(options.seconds, options.rate, options.every))


if __name__ == "__main__":
    main()
