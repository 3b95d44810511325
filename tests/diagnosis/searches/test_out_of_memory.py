"""A process that has ended for lack of memory."""

import signal

import pytest

from kvtop.model.events import (
    Marker,
    MarkerKind,
    MemoryLimit,
    OomKill,
    TargetsChanged,
    ThreadExit,
    ThreadObservations,
)
from tests.diagnosis.checked import sleeper
from tests.diagnosis.scenario import PID, Scenario

MB = 10**6


def ended(headroom: int = MB, wait_status: int | None = None) -> Scenario:
    """Return a process that grew by 10 MB a second until its end."""
    scenario = sleeper(growth={"rss": 10 * MB}, headroom=headroom, nearest_limit=MemoryLimit.CGROUP)
    end = scenario.seconds
    scenario.event(ThreadObservations(end, life_events=(ThreadExit(end, PID, PID, wait_status),)))
    return scenario.event(TargetsChanged(end, ()))


def with_unknown_kill(scenario: Scenario) -> Scenario:
    return scenario.event(Marker(scenario.seconds, MarkerKind.OOM_KILL, ""))


def killed() -> Scenario:
    scenario, kill = ended(), OomKill(PID, True, 500 * MB)
    return scenario.event(Marker(scenario.seconds, MarkerKind.EXIT, "", "shop", "SIGKILL", kill))


def test_a_kill_is_one_finding_with_the_limit_and_the_growth() -> None:
    (finding,) = killed().diagnose().findings

    assert finding.headline.endswith(" was killed at its memory limit of 500 MB")
    assert finding.detail.startswith("Memory rose from ")


def test_a_kill_outranks_the_exits_that_follow_it() -> None:
    scenario = killed()
    scenario.event(Marker(scenario.seconds, MarkerKind.EXIT, "killed", "worker(9)", "SIGKILL"))
    assert scenario.rule_ids == ["out-of-memory"]


def test_without_the_log_an_end_at_the_limit_is_a_probable_kill() -> None:
    assert with_unknown_kill(ended()).first.headline.endswith(
        " was probably killed at its memory limit"
    )


@pytest.mark.parametrize(
    ("headroom", "wait_status"), [(4000 * MB, signal.SIGKILL), (MB, 0), (MB, signal.SIGSEGV)]
)
def test_any_other_end_is_no_kill(headroom: int, wait_status: int) -> None:
    assert "out-of-memory" not in with_unknown_kill(ended(headroom, wait_status)).rule_ids


def test_an_end_at_the_limit_is_only_stated_if_the_kernel_has_killed_nobody() -> None:
    scenario = ended(wait_status=signal.SIGKILL)

    assert "out-of-memory" not in scenario.rule_ids
    assert scenario.summary.detail.endswith("The program has exited.")


def test_a_victim_that_did_not_grow_is_not_told_to_keep_less() -> None:
    scenario, kill = sleeper(), OomKill(PID, True, 500 * MB)
    scenario.event(Marker(scenario.seconds, MarkerKind.EXIT, "", "shop", "SIGKILL", kill))

    assert scenario.first.recommendation.startswith("raise the limit")
