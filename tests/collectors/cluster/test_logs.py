"""Reading the roles and figures of a store from its logs."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvtop.collectors.cluster.certificates import Certificates
from kvtop.collectors.cluster.collector import ClusterCollector
from kvtop.collectors.cluster.description import load_description
from kvtop.collectors.cluster.figures import Figures
from kvtop.collectors.cluster.logs import LogFile, RoleTracker
from kvtop.collectors.cluster.membership import Membership
from kvtop.model.events import CollectorStatus, Event, Health, NodeState, Role
from tests.collectors.cluster.stores import describe
from tests.collectors.helpers import collect, of_kind

EXAMPLES = Path(__file__).parents[3] / "examples"
NAMES = "node0", "node1", "node2"
STARTED_NODES = 'nodes = 3\nstart = "sleep {n}"\n'
LOG_PATTERNS = r"""
[log]
leader = 'entering leader state: .*term=(?P<term>\d+)'
candidate = 'entering candidate state'
metrics = 'commit=(?P<commit>\d+)'
"""


@pytest.fixture
def tracker(tmp_path: Path) -> RoleTracker:
    tracker = RoleTracker(describe(tmp_path, STARTED_NODES + LOG_PATTERNS, start=True))
    for name in NAMES:
        tracker.started(name)
    return tracker


def roles(tracker: RoleTracker) -> list[Role | None]:
    return [tracker.figures(name).role for name in NAMES]


def test_candidate_line_changes_only_that_node(tracker: RoleTracker) -> None:
    assert tracker.read("node1", "[INFO]  raft: entering candidate state", NAMES) == "node1"

    assert roles(tracker) == [Role.UNKNOWN, Role.CANDIDATE, Role.UNKNOWN]


def test_new_leader_makes_the_other_nodes_followers(tracker: RoleTracker) -> None:
    tracker.read("node1", 'entering leader state: leader="n1" term=4', NAMES)

    assert roles(tracker) == [Role.FOLLOWER, Role.LEADER, Role.FOLLOWER]
    assert {tracker.figures(name).leader for name in NAMES} == {"node1"}


def test_metrics_line_updates_the_node_without_changing_its_role(tracker: RoleTracker) -> None:
    tracker.read("node1", "entering leader state: term=4", NAMES)

    assert tracker.read("node1", "commit=17", NAMES) == ""

    assert tracker.figures("node1") == Figures(Role.LEADER, leader="node1", term=4, commit=17)


def test_there_is_no_leader_after_it_exits(tracker: RoleTracker) -> None:
    tracker.read("node1", "entering leader state: term=4", NAMES)

    tracker.ended("node1")

    assert tracker.leader == ""


def test_leader_of_an_older_term_is_ignored(tracker: RoleTracker) -> None:
    tracker.read("node2", "entering leader state: term=5", NAMES)

    tracker.read("node1", "entering leader state: term=4", NAMES)

    assert tracker.leader == "node2"


def test_log_patterns_do_not_backtrack(tmp_path: Path) -> None:
    patterns = "[log]\ncandidate = '^(a+)+$'\nleader = 'leads'"
    tracker = RoleTracker(describe(tmp_path, STARTED_NODES + patterns, start=True))

    assert tracker.read("node0", "a" * 80 + "!", NAMES) == ""
    assert tracker.read("node0", "a" * 80, NAMES) == "node0"


@pytest.mark.live
def test_example_file_matches_the_log_of_its_store(tmp_path: Path) -> None:
    for program in ("raftCoreRun", "callerMain"):
        (tmp_path / program).write_text("#!/bin/sh")
        (tmp_path / program).chmod(0o755)
    tracker = RoleTracker(load_description(EXAMPLES / "kvstorage-raft-cpp.toml", tmp_path))

    for line in (
        "[2026-12-20-0-47-39] [       ticker-func-rf(1)    ]  选举定时器到期且不是leader，开始选举",
        "[func-sendRequestVote rf{1}] elect success  ,current term:{2} ,lastLogIndex:{0}",
        "[Raft::applierTicker() - raft{1}]  m_lastApplied{8}   m_commitIndex{9}",
    ):
        tracker.read("start", line, NAMES)

    expected = Figures(Role.LEADER, leader="node1", term=2, commit=9, applied=8)
    assert tracker.figures("node1") == expected


@pytest.mark.live
def test_truncated_log_is_read_from_its_start(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text("old\n")
    file = LogFile(log)
    file.skip_history()

    def new_lines() -> list[str]:
        file.fetch(os.getpid())
        return file.next_lines()

    assert new_lines() == []

    log.write_text("")
    assert new_lines() == []
    log.write_text("new\nnewer\n")

    assert new_lines() == ["new", "newer"]


@pytest.mark.live
@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("[log]\nleader = 'a'", "No recent log line identifies node0 as the leader"),
        (
            "[log]\nleader = 'a'\nfile = '{n}.log'",
            "/0.log (No such file or directory): check file in [log].",
        ),
    ],
)
async def test_collector_shows_a_hint_until_a_leader_is_found(
    text: str, hint: str, tmp_path: Path
) -> None:
    description = describe(tmp_path, STARTED_NODES + text, start=True)
    collector = ClusterCollector(Membership(description, Certificates()), is_started=True)
    collector.seconds_to_start = 0.0
    collector.set_process("node0", os.getpid(), NodeState.UP)

    async def next_reason(health: Health) -> str:
        def matching(events: list[Event]) -> list[CollectorStatus]:
            return [
                status for status in of_kind(events, CollectorStatus) if status.health is health
            ]

        return matching(await collect(collector, lambda events: bool(matching(events))))[0].reason

    assert hint in await next_reason(Health.DEGRADED)
    collector.read_output("node0", "a", lambda event: None)
    assert not await next_reason(Health.OK)


def test_terms_may_begin_anew_once_all_nodes_have_ended(tmp_path: Path) -> None:
    text = "programs = ['store']\n[log]\nfile = '{n}.log'\nleader = 'leads (?P<term>.)'"
    tracker = RoleTracker(describe(tmp_path, text))
    tracker.read("node0", "leads 5", ["node0"])
    tracker.ended("node0")

    tracker.read("node0", "leads 1", ["node0"])

    assert tracker.leader == "node0"
