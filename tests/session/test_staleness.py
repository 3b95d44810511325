"""Tests that a collector is marked as stale when expected data stops arriving."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Collection

import psutil
import pytest

from kvtop.app.app import KvtopApp
from kvtop.linux.helpers import helper_pids
from kvtop.model.events import CollectorStatus, CounterReading, Health, SampleBatch, StressStats
from kvtop.session import collector_liveness
from kvtop.session.live import LiveSession
from kvtop.session.staleness import StaleWatch
from tests.collectors.helpers import processes, until
from tests.environment import KERNEL_SAMPLES, needs, needs_perf
from tests.factories.activity import process_activity
from tests.factories.run import make_state
from tests.faults.helpers import attached, samples_of
from tests.widgets.render import screen_text

PID = 7
SIZE = 120, 40
BUSY = sys.executable, "-c", "while True: sum(range(1000))"


class SilentPerf:
    """A run in which perf delivers only what the test says."""

    def __init__(self, pids: Collection[int] = (PID,), sees_kernel: bool = True) -> None:
        self.state = make_state(has_cluster=False)
        self.watch = StaleWatch(self.state)
        self.watch.expect(
            collector_liveness.perf_samples(lambda: pids, lambda: 99, lambda: sees_kernel)
        )

    def run(self, seconds: int, cores: float, in_kernel: float = 0.0) -> CollectorStatus:
        for _ in range(seconds):
            end = time.monotonic() + 1
            used = {"user_seconds": cores, "system_seconds": in_kernel}
            self.watch.note(process_activity(end, 1.0, "app", PID, **used))
            self.watch.tick(self.state.apply)
        return self.state.health("perf_record")


def test_perf_is_stale_if_a_busy_process_has_no_samples() -> None:
    assert SilentPerf().run(10, cores=1.0).health is Health.STALE


def test_time_in_the_kernel_needs_samples() -> None:
    assert SilentPerf().run(10, cores=0.0, in_kernel=1.0).health is Health.STALE


def test_time_in_a_hidden_kernel_needs_no_samples() -> None:
    perf = SilentPerf(sees_kernel=False)

    assert perf.run(100, cores=0.0, in_kernel=1.0).health is Health.STARTING


def test_an_idle_process_needs_no_samples() -> None:
    assert SilentPerf().run(100, cores=0.0).health is Health.STARTING


def test_a_process_that_perf_does_not_sample_needs_no_samples() -> None:
    assert SilentPerf(pids=[PID + 1]).run(100, cores=1.0).health is Health.STARTING


def test_a_delivery_brings_back_what_the_collector_had_said() -> None:
    perf = SilentPerf()
    perf.state.apply(CollectorStatus(0.0, "perf_record", Health.DEGRADED, "Stacks are truncated."))
    perf.run(10, cores=1.0)

    perf.watch.note(SampleBatch(()))

    assert perf.run(1, cores=1.0).reason == "Stacks are truncated."


def test_a_collector_that_has_failed_keeps_its_reason() -> None:
    perf = SilentPerf()
    perf.state.apply(CollectorStatus(0.0, "perf_record", Health.UNAVAILABLE, "perf is missing."))

    assert perf.run(10, cores=1.0).reason == "perf is missing."


def counts_after(seconds: int, counted: list[str], delivered: list[str]) -> CollectorStatus:
    state = make_state(has_cluster=False)
    watch = StaleWatch(state)
    watch.expect(collector_liveness.counts(lambda: [PID, PID + 1], 1.0, lambda: counted))
    for _ in range(seconds):
        for label in delivered:
            watch.note(CounterReading(time.monotonic(), 1.0, label, "cycles", 1.0, ""))
        watch.tick(state.apply)
    return state.health("perf_stat")


def test_the_counts_of_one_target_do_not_stand_in_for_anothers() -> None:
    status = counts_after(60, counted=["web", "db"], delivered=["web"])

    assert status.health is Health.STALE
    assert status.reason.startswith("No counts from perf stat for db since")


def test_counts_of_all_targets_are_not_stale() -> None:
    assert counts_after(60, ["web", "db"], ["web", "db"]).health is Health.STARTING


@pytest.mark.parametrize("is_partial", [False, True])
def test_the_stress_figures_are_stale_while_they_lack_a_client(is_partial: bool) -> None:
    state = make_state(has_cluster=True)
    watch = StaleWatch(state)
    watch.expect(collector_liveness.stress_stats(lambda: [PID, PID + 1]))
    stats = StressStats(0.0, 0.5, 0, 0, 0, 0, None, None, None, 4, 0, 0, is_partial=is_partial)

    for _ in range(10):
        watch.note(stats)
        watch.tick(state.apply)

    assert bool(state.stale_collectors) == is_partial


def helper_of(session: LiveSession, words: str) -> int:
    pids = helper_pids()
    return next(pid for pid in pids if words in " ".join(psutil.Process(pid).cmdline()))


@pytest.mark.slow
@pytest.mark.live
@needs_perf
@pytest.mark.parametrize(
    ("helper", "collector"),
    [("perf record", "perf_record"), (" script -i", "perf_record"), (".sampler", "runtimes")],
)
async def test_a_stopped_helper_is_stale_until_it_continues(helper: str, collector: str) -> None:
    with processes(BUSY) as (busy,):
        async with attached(busy.pid) as session:
            state = session.state
            await until(lambda: samples_of(session) and state.runtimes.last_time)
            pid = helper_of(session, helper)

            os.kill(pid, signal.SIGSTOP)
            await until(lambda: state.health(collector).health is Health.STALE)
            os.kill(pid, signal.SIGCONT)

            await until(lambda: not state.stale_collectors)


@pytest.mark.slow
@pytest.mark.live
@needs_perf
async def test_the_screen_is_not_called_live_while_perf_is_stopped() -> None:
    with processes(BUSY) as (busy,):
        async with attached(busy.pid) as session, (app := KvtopApp(session)).run_test(size=SIZE):
            await until(lambda: " Hz" in screen_text(app) and " live " in screen_text(app))
            pid = helper_of(session, "perf record")

            os.kill(pid, signal.SIGSTOP)
            await until(lambda: "No samples from perf since" in screen_text(app))
            await until(lambda: " Hz" not in screen_text(app) and " live " not in screen_text(app))
            os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.live
@needs_perf
@needs(KERNEL_SAMPLES)
async def test_a_stopped_perf_is_stale_while_the_target_is_in_the_kernel() -> None:
    with processes(("dd", "if=/dev/urandom", "of=/dev/null", "bs=4M")) as (busy,):
        async with attached(busy.pid) as session:
            state = session.state
            await until(lambda: state.pipeline is not None and samples_of(session))
            pid = helper_of(session, "perf record")

            os.kill(pid, signal.SIGSTOP)
            await until(lambda: state.has_stale_samples)
            os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.live
@needs_perf
async def test_one_stopped_perf_stat_of_two_is_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvtop.collectors.perf.stat._MAX_THREADS_FOR_PROC", 0)
    with processes(BUSY, BUSY) as (first, second):
        async with attached(first.pid, second.pid) as session:
            state = session.state
            await until(lambda: state.health("perf_stat").health is Health.OK)
            pid = helper_of(session, "perf stat")

            os.kill(pid, signal.SIGSTOP)
            await until(lambda: state.health("perf_stat").health is Health.STALE)
            os.kill(pid, signal.SIGCONT)

            await until(lambda: not state.stale_collectors)
