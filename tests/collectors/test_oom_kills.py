"""The OOM killer's records in the kernel's log."""

import pytest

from kvtop.collectors import oom_kills
from kvtop.collectors.oom_kills import OomKills, parse_kills
from kvtop.model.events import OomKill

LIMIT = b"6,811,1073935,-;memory: usage 204800kB, limit 204800kB, failcnt 491868\n"
KILL = b"3,812,1073936,-;Memory cgroup out of memory: Killed process 42 (shop) total-vm:214336kB\n"


def test_a_limit_belongs_only_to_the_kill_after_it() -> None:
    assert [kill.limit for kill in parse_kills([LIMIT, KILL, KILL])] == [200 << 20, 0]


def test_a_host_without_memory_is_told_from_a_cgroup() -> None:
    record = b"3,9,1,-,caller=T7;Out of memory: Killed process 7 (java) total-vm:1kB\n"
    assert list(parse_kills([record])) == [OomKill(7, is_of_cgroup=False)]


@pytest.mark.parametrize("record", [b"1" + KILL, b"6,1,1,-;segfault in " + KILL])
def test_a_program_cannot_forge_a_kill(record: bytes) -> None:
    assert not list(parse_kills([record]))


@pytest.mark.parametrize(("seconds_later", "expected"), [(2.0, True), (60.0, False)])
def test_without_the_log_only_a_recent_kill_may_explain_an_exit(
    seconds_later: float, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(oom_kills, "proc_text", lambda name: "oom_kill 3")
    kills = OomKills()
    monkeypatch.setattr(oom_kills, "proc_text", lambda name: "oom_kill 4")

    kills.poll_count(100.0)

    assert kills.may_explain_exit(100.0 + seconds_later) is expected
