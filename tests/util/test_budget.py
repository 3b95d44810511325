"""The CPU and memory budget interrupts runaway work and leaves the process as it found it."""

from __future__ import annotations

import asyncio
import resource
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from kvtop.util import budget


def burn_cpu(seconds: float) -> None:
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass


def test_except_exception_does_not_swallow_the_overrun(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "BASE_CPU_SECONDS", 0.05)

    def careless() -> None:
        with suppress(Exception):
            burn_cpu(10)

    with pytest.raises(budget.BudgetExceeded):
        budget.run_limited(careless)


def test_one_huge_allocation_is_an_overrun() -> None:
    with pytest.raises(budget.BudgetExceeded, match="memory"):
        budget.run_limited(lambda: bytes(2 * budget.BASE_MEMORY_BYTES))


def test_reading_input_earns_memory() -> None:
    size = 2 * budget.BASE_MEMORY_BYTES

    def read_and_allocate() -> int:
        budget.credit_read(size // budget.MEMORY_BYTES_PER_BYTE)
        return len(bytes(size))

    assert budget.run_limited(read_and_allocate) == size


def test_limits_and_timer_are_restored() -> None:
    kinds = resource.RLIMIT_DATA, resource.RLIMIT_CPU, resource.RLIMIT_CORE
    before = list(map(resource.getrlimit, kinds)), signal.getsignal(signal.SIGPROF)

    budget.run_limited(lambda: budget.credit_read(1))

    assert (list(map(resource.getrlimit, kinds)), signal.getsignal(signal.SIGPROF)) == before
    assert signal.getitimer(signal.ITIMER_PROF) == (0, 0)


def test_the_rlimit_ignores_a_drift_of_the_process_time(monkeypatch: pytest.MonkeyPatch) -> None:
    def limit() -> int:
        return resource.getrlimit(resource.RLIMIT_CPU)[0]

    usual, process_time = budget.run_limited(limit), time.process_time
    monkeypatch.setattr(time, "process_time", lambda: process_time() + 100)

    assert budget.run_limited(limit) == pytest.approx(usual, abs=1)


@pytest.mark.live
def test_a_call_that_holds_the_gil_is_ended_without_a_core_file(tmp_path: Path) -> None:
    code = (
        "import resource; from kvtop.util import budget; budget.BASE_CPU_SECONDS = 0.05\n"
        "_, hard = resource.getrlimit(resource.RLIMIT_CORE)\n"
        "resource.setrlimit(resource.RLIMIT_CORE, (hard, hard))\n"
        "budget.run_limited(lambda: sum(range(10**11)))"
    )

    result = subprocess.run([sys.executable, "-P", "-c", code], cwd=tmp_path, timeout=60)

    assert result.returncode == -signal.SIGXCPU
    assert list(tmp_path.iterdir()) == []


@pytest.mark.live
def test_a_responsive_event_loop_may_outlast_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "BASE_CPU_SECONDS", 0.8)

    async def work_in_short_steps() -> str:
        renewal = asyncio.create_task(budget.renew_while_responsive())
        for _ in range(24):
            burn_cpu(0.05)
            await asyncio.sleep(0)
        renewal.cancel()
        return "finished"

    assert budget.run_limited(lambda: asyncio.run(work_in_short_steps())) == "finished"
