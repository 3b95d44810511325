"""Measure the share of the cluster's stacks that are complete, while leaders are being killed.

    python -m benchmarks.whole_stacks [--seconds 600] [--rate 1000] [--every 30]

It runs a headless kvtop session and periodically kills and restarts the leader. Each restart
creates a new process, whose JIT symbols perf has to learn again.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter
from contextlib import suppress

from kvtop.config.settings import Config
from kvtop.profile.ring import SampleFilter
from kvtop.session import make_session
from kvtop.session.errors import FaultError
from kvtop.session.local import LocalSession
from kvtop.workload.supervisor.protocol import Kill, Restart


async def restart_leaders(session: LocalSession, seconds: float, every: float) -> int:
    """Kill and restart the leader periodically, and return the number of restarts."""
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
    """Run the session and print the quality of its stacks."""
    session = make_session(Config(rate=rate))
    try:
        await session.start()
        started_at = time.monotonic()
        restarts = await restart_leaders(session, seconds, every)
        await asyncio.sleep(2)
    finally:
        await session.stop()
    ring, table = session.state.ring, session.state.table
    stats = session.state.pipeline
    assert stats is not None
    print(
        f"{stats.samples:,} samples in {time.monotonic() - started_at:.0f} s, {restarts} restarts, "
        f"lost {stats.lost}; complete {100 * (1 - stats.truncated / stats.samples):.2f}%, "
        f"leaf symbolized {100 * (1 - stats.unsymbolized / stats.samples):.2f}%"
    )
    for issue in stats.stack_issues[:6]:
        print(f"  {issue.samples:6,} {issue.kind}: {issue.cause}; {issue.hint}")
    samples: Counter[str] = Counter()
    truncated: Counter[str] = Counter()
    for sample, label, _ in ring.iter_samples(SampleFilter()):
        samples[label] += 1
        if table.is_truncated(sample.stack):
            truncated[label] += 1
    for label, count in sorted(samples.items()):
        print(f"  {label:<24} {count:7,} samples, complete {1 - truncated[label] / count:.2%}")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--seconds", type=float, default=600)
    arguments.add_argument("--rate", type=int, default=0)
    arguments.add_argument("--every", type=float, default=30)
    options = arguments.parse_args()
    asyncio.run(measure(options.seconds, options.rate, options.every))


if __name__ == "__main__":
    main()
