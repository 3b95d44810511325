"""Rounds that sample only the busy threads of a real process."""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvtop.collectors.runtimes.driver import polled
from kvtop.collectors.runtimes.driver.helper import serve
from kvtop.collectors.runtimes.driver.helper_client import HelperClient
from kvtop.collectors.runtimes.driver.polled import PolledProcess
from kvtop.collectors.runtimes.driver.process import (
    MAX_SECONDS_PER_IDLE_SAMPLE,
    Quiet,
    Round,
    Sample,
    Tools,
)
from kvtop.collectors.runtimes.driver.protocol import CPU_SHARE
from kvtop.collectors.runtimes.driver.stack_copies import StackCopies
from kvtop.collectors.runtimes.driver.watchdog import Watchdog
from kvtop.collectors.runtimes.registry import PYTHON
from kvtop.linux.procfs import Memory, threads_of
from tests.collectors.helpers import processes, read_line, until
from tests.collectors.runtimes.interpreters import reader_of

pytestmark = pytest.mark.live

PROGRAM = """
import threading, time
idle = threading.Thread(target=threading.Event().wait)
idle.start()
def counters(): return open(f"/proc/self/task/{idle.native_id}/schedstat").read()
while (counters(), time.sleep(0.1))[0] != counters(): pass
print(flush=True)
while True: pass
"""


@pytest.fixture
def sampled() -> Iterator[tuple[PolledProcess, list[Sample]]]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    helper = threading.Thread(target=serve, args=(theirs,))
    helper.start()
    with processes([sys.executable, "-c", PROGRAM]) as (target,), ours:
        assert read_line(target)
        tools = Tools([], Watchdog(), HelperClient(ours), StackCopies(CPU_SHARE, ours.fileno()))
        with (
            reader_of(PYTHON, target.pid) as reader,
            closing(
                PolledProcess(target.pid, PYTHON, Memory(target.pid), tools, reader)
            ) as process,
        ):
            process.add_threads(threads_of(target.pid))
            yield process, tools.samples
    helper.join()
    theirs.close()


async def test_an_idle_thread_is_skipped_and_keeps_its_time(
    sampled: tuple[PolledProcess, list[Sample]],
) -> None:
    process, samples = sampled

    def has_found_busy_thread() -> bool:
        process.sample(Round(time.monotonic(), 0.01, None, is_full=True))
        return process.busy_tids == {process.pid}

    await until(has_found_busy_thread)
    samples.clear()
    start = process.sampled_at

    def has_sampled_busy_thread() -> bool:
        process.sample(Round(process.sampled_at + 1, 1.0, None, is_full=False))
        return bool(samples)

    await until(has_sampled_busy_thread)
    tids_in_busy_rounds = {sample.tid for sample in samples}
    process.sample(Round(process.sampled_at + 1, 1.0, None, is_full=True))

    assert tids_in_busy_rounds == {process.pid}
    idle_seconds = sum(sample.seconds for sample in samples if sample.tid != process.pid)
    assert idle_seconds == pytest.approx(
        process.sampled_at - start, abs=MAX_SECONDS_PER_IDLE_SAMPLE
    )


def test_a_sample_out_of_turn_is_not_counted_again(
    sampled: tuple[PolledProcess, list[Sample]], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = time.monotonic()
    monkeypatch.setattr(polled, "monotonic", lambda: now)
    process, samples = sampled
    (idle,) = set(process.tids) - {process.pid}
    process.sampled_at -= 60.0

    process.sample_out_of_turn({idle})
    process.sample(Round(now + 1.0, 60.0, None, is_full=True))

    first, second = (sample for sample in samples if sample.tid == idle)
    assert second.time - second.seconds == pytest.approx(first.time, abs=1e-6)


def test_a_wait_that_is_read_late_in_a_round_has_the_time_of_its_reading(
    sampled: tuple[PolledProcess, list[Sample]],
) -> None:
    process, samples = sampled
    (idle,) = set(process.tids) - {process.pid}
    process.sampled_at -= 60.0
    before_reading = time.monotonic()

    process.sample(Round(before_reading - 1.0, 1.0, None, is_full=True))

    [sample] = (sample for sample in samples if sample.tid == idle)
    assert sample.time >= before_reading


def test_the_long_wait_of_a_quiet_thread_has_few_samples(
    sampled: tuple[PolledProcess, list[Sample]],
) -> None:
    process, samples = sampled
    (idle,) = set(process.tids) - {process.pid}
    quiet = Quiet(frozenset([idle]), seconds_per_sample=5.0)

    for _ in range(11):
        process.sample(Round(process.sampled_at + 1.5, 1.0, None, is_full=True, quiet=quiet))

    assert [sample.seconds for sample in samples if sample.tid == idle] == [1.0, 5.0, 5.0]
