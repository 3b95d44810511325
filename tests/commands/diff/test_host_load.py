"""Tests that ``kvtop diff`` reports a busier host, and does not mistake it for a regression."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.commands.diff.comparison import compare
from kvtop.commands.diff.findings import diff_findings
from kvtop.commands.diff.headline import headline
from kvtop.commands.diff.host_load import HostLoad, find_busier_host
from kvtop.commands.diff.inputs import open_pair
from kvtop.commands.diff.model import Selection
from kvtop.config.settings import UsageError
from tests.commands.diff.runs import Service, compared
from tests.factories.shop import Shop

RECORDINGS = Path(__file__).parents[3] / "corpus" / "recordings"
QUIET = HostLoad(utilization=0.3, share_of_others=0.1, running_threads=0.4, delayed_threads=0.02)
BUSY = HostLoad(utilization=1.0, share_of_others=0.8, running_threads=0.4, delayed_threads=0.6)
SLOWED = Service(latency=0.025, host=BUSY)


def test_the_same_code_on_a_busier_host_is_not_worse() -> None:
    comparison = compared(Service(host=QUIET), SLOWED)

    assert headline(comparison) == (
        "Unclear: p50 25 ms instead of 10 ms; the new run had a busier host"
    )
    assert not diff_findings(comparison)


def test_the_same_code_on_a_quieter_host_is_not_better() -> None:
    assert headline(compared(SLOWED, Service(host=QUIET))) == (
        "Unclear: p50 10 ms instead of 25 ms; the old run had a busier host"
    )


SYNCING = replace(QUIET, disk_busy_share=0.3, disk_wait_share=0.6)
BUSY_DISK = replace(QUIET, disk_busy_share=1.0, disk_rate_of_others=3e8, disk_wait_share=0.9)


def test_the_same_code_beside_a_program_that_keeps_the_disk_busy_is_not_worse() -> None:
    comparison = compared(Service(host=SYNCING), Service(latency=0.2, host=BUSY_DISK))

    assert headline(comparison) == (
        "Unclear: p50 200 ms instead of 10 ms; the new run had a busier host"
    )


@pytest.mark.parametrize(
    "host",
    [replace(BUSY_DISK, disk_rate_of_others=0), replace(BUSY_DISK, disk_wait_share=0)],
    ids=["its own syncs", "a disk that it does not wait for"],
)
def test_a_busy_disk_is_no_excuse_if_it_is(host: HostLoad) -> None:
    assert headline(compared(Service(host=SYNCING), Service(latency=0.2, host=host))) == (
        "Worse: p50 200 ms instead of 10 ms"
    )


def test_more_work_is_worse_on_a_busier_host_too() -> None:
    after = replace(SLOWED, cpu={"parse": 0.008, "render": 0.002})

    assert headline(compared(Service(host=QUIET), after)) == (
        "Worse: p50 25 ms instead of 10 ms; parse (shop.py) added 6 ms of CPU per request; "
        "the new run had a busier host"
    )


def test_more_work_in_the_only_function_is_not_taken_for_the_host() -> None:
    before, after = Service(cpu={"parse": 0.002}, host=QUIET), replace(SLOWED, cpu={"parse": 0.008})

    assert headline(compared(before, after)).startswith("Worse: p50 25 ms")


def test_a_busier_host_does_not_explain_seconds_of_latency_in_an_idle_program() -> None:
    nearly_idle = replace(BUSY, running_threads=0.03, delayed_threads=0.05)
    before, after = Service(latency=6.0, host=nearly_idle), Service(latency=0.003, host=QUIET)

    assert headline(compared(before, after)).startswith("Better: p50 3 ms instead of 6 s")


def test_a_gain_despite_a_busier_host_counts() -> None:
    after = Service(latency=0.004, host=BUSY)

    assert headline(compared(Service(host=QUIET), after)).startswith("Better: p50 4 ms")


@pytest.mark.parametrize(
    "load",
    [
        replace(QUIET, utilization=0.9, running_threads=1.6, delayed_threads=5.0),
        replace(QUIET, utilization=0.8, share_of_others=0.6),
        None,
    ],
    ids=["more threads of its own", "neighbors that delay nothing", "not measured"],
)
def test_a_host_is_busier_only_if_others_delay_the_program(load: HostLoad | None) -> None:
    assert find_busier_host([QUIET], [load]) is None


def test_a_program_that_computes_less_does_not_make_its_host_busier() -> None:
    lighter = replace(BUSY, share_of_others=0.95, running_threads=0.1, delayed_threads=0.4)

    assert find_busier_host([BUSY], [lighter]) is None


@pytest.mark.live
@pytest.mark.parametrize(("query_seconds", "result"), [(0.04, "Unclear"), (0.2, "Worse")])
def test_a_slower_query_counts_if_the_host_cannot_explain_it(
    query_seconds: float, result: str, tmp_path: Path
) -> None:
    before = Shop(1, 0.02, render_seconds=0.005).write(tmp_path / "a.kvtop")
    after = Shop(1, query_seconds, render_seconds=0.005).write(tmp_path / "b.kvtop")
    pair = open_pair([before], [after], Selection())
    pair.before[0].host_load, pair.after[0].host_load = QUIET, BUSY

    assert headline(compare(pair)).startswith(result)


@pytest.mark.live
def test_the_load_is_read_from_recordings() -> None:
    """The baseline waited 0.4 s per second for a CPU, and the other run 0.07 s."""
    before, after = (str(RECORDINGS / f"{name}.kvtop") for name in ("black.baseline", "black"))

    host = open_pair([before], [after], Selection()).busier_host

    assert host is not None and not host.is_after


def test_a_limit_on_latency_does_not_pass_if_the_old_run_had_a_busier_host() -> None:
    with pytest.raises(UsageError, match="the old run had a busier host"):
        compared(SLOWED, Service(latency=0.025, host=QUIET), "p50>10%")


def test_a_limit_on_cpu_time_passes_if_the_old_run_had_a_busier_host() -> None:
    assert compared(SLOWED, Service(host=QUIET), "cpu/op>10%").status.exit_code == 0
