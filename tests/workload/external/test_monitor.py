"""Reading the roles and metrics of an external store from its logs and status pages."""

from __future__ import annotations

import asyncio
import http.server
import json
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from kvtop.collectors.cluster.status import LogStatusCollector
from kvtop.model.events import CollectorStatus, Event, Health, NodeState
from kvtop.util.http_fetch import fetch_json
from kvtop.workload.external.config import load_store
from kvtop.workload.external.monitor import (
    ExternalStore,
    LogFiles,
    NodeObservation,
    RoleTracker,
    StatusPages,
    why_no_leader,
)
from kvtop.workload.supervisor.protocol import Status
from tests.workload.external.store_files import STARTED_NODES, load

EXAMPLES = Path(__file__).parents[3] / "examples"
TIMEOUT = 30
LOG_PATTERNS = r"""
[log]
leader = 'entering leader state: .*term=(?P<term>\d+)'
candidate = 'entering candidate state'
metrics = 'commit=(?P<commit>\d+)'
"""


@pytest.fixture
def tracker(tmp_path: Path) -> RoleTracker:
    tracker = RoleTracker(load(tmp_path, STARTED_NODES + LOG_PATTERNS))
    for node in ("node0", "node1", "node2"):
        tracker.started(node)
    return tracker


def roles(tracker: RoleTracker) -> list[str]:
    return [status.role for status in tracker.statuses(0.0)]


@contextmanager
def http_server(body_for_path: Callable[[str], Iterable[bytes]]) -> Iterator[str]:
    """Yield the URL of a server that streams the chunks that ``body_for_path`` returns."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            with suppress(OSError):
                self.wfile.writelines(body_for_path(self.path))

        def log_message(self, *arguments: object) -> None:
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_candidate_line_changes_only_that_node(tracker: RoleTracker) -> None:
    assert tracker.read("node1", "[INFO]  raft: entering candidate state: node=1") == "node1"

    assert roles(tracker) == ["unknown", "candidate", "unknown"]


def test_new_leader_makes_the_other_nodes_followers(tracker: RoleTracker) -> None:
    tracker.read("node1", 'entering leader state: leader="n1" term=4')

    assert roles(tracker) == ["follower", "leader", "follower"]
    assert {status.leader for status in tracker.statuses(0.0)} == {"node1"}


def test_metrics_line_updates_the_node_without_changing_its_role(tracker: RoleTracker) -> None:
    tracker.read("node1", "entering leader state: term=4")

    assert tracker.read("node1", "commit=17") == ""

    assert tracker.statuses(0.0)[1] == Status(0.0, "node1", "leader", "node1", term=4, commit=17)


def test_there_is_no_leader_after_it_exits(tracker: RoleTracker) -> None:
    tracker.read("node1", "entering leader state: term=4")

    tracker.ended("node1")

    assert tracker.leader == ""


def test_leader_of_an_older_term_is_ignored(tracker: RoleTracker) -> None:
    tracker.read("node2", "entering leader state: term=5")

    tracker.read("node1", "entering leader state: term=4")

    assert tracker.leader == "node2"


def test_log_patterns_do_not_backtrack(tmp_path: Path) -> None:
    patterns = "[log]\ncandidate = '^(a+)+$'\nleader = 'leads'"
    tracker = RoleTracker(load(tmp_path, STARTED_NODES + patterns))

    assert tracker.read("node0", "a" * 80 + "!") == ""
    assert tracker.read("node0", "a" * 80) == "node0"


@pytest.mark.live
def test_example_file_matches_the_log_of_its_store(tmp_path: Path) -> None:
    for program in ("raftCoreRun", "callerMain"):
        (tmp_path / program).write_text("#!/bin/sh")
        (tmp_path / program).chmod(0o755)
    tracker = RoleTracker(load_store(EXAMPLES / "kvstorage-raft-cpp.toml", tmp_path))

    for line in (
        "[2026-12-20-0-47-39] [       ticker-func-rf(1)    ]  选举定时器到期且不是leader，开始选举",
        "[func-sendRequestVote rf{1}] elect success  ,current term:{2} ,lastLogIndex:{0}",
        "[Raft::applierTicker() - raft{1}]  m_lastApplied{8}   m_commitIndex{9}",
    ):
        tracker.read("start", line)

    expected = Status(0.0, "node1", "leader", "node1", term=2, commit=9, applied=8)
    assert tracker.statuses(0.0) == [expected]


def test_truncated_log_is_read_from_its_start(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text("old\n")
    files = LogFiles(ExternalStore(("node0",), file="log"), tmp_path)

    log.write_text("")
    assert list(files.read()) == []
    log.write_text("new\nnewer\n")

    assert [line for _, line in files.read()] == ["new", "newer"]


@pytest.mark.live
def test_role_and_metrics_are_read_from_a_status_page(tmp_path: Path) -> None:
    def status_page(path: str) -> Iterator[bytes]:
        yield json.dumps({"raft": {"state": f"StateLeader{path}", "term": "7"}}).encode()

    with http_server(status_page) as url:
        text = f"""
            nodes = 1
            start = 'sleep {{n}}'
            [status]
            url = '{url}/{{n}}'
            role = 'raft.state'
            term = 'raft.term'
            commit = 'missing'
        """
        observation = StatusPages(load(tmp_path, text)).observations.get(timeout=TIMEOUT)

    assert observation == NodeObservation("node0", "leader", {"term": "7", "commit": None})


@pytest.mark.live
def test_endless_status_page_times_out() -> None:
    def endless_page(path: str) -> Iterator[bytes]:
        while True:
            yield b" "
            time.sleep(0.02)

    with http_server(endless_page) as url, pytest.raises(TimeoutError, match="no end"):
        fetch_json(f"{url}/", 0.2)


@pytest.mark.live
@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("[log]\nleader = 'a'", "No log line identifies any of node0 to node2 as the leader"),
        ("[log]\nleader = 'a'\nfile = '{n}.log'", "/0.log: check file in [log]."),
        ("[status]\nurl = 'http://[::1]:1/{n}'\nrole = 'a'", "Cannot fetch http://[::1]:1/0: [Err"),
    ],
)
async def test_collector_shows_a_hint_until_a_leader_is_found(
    text: str, hint: str, tmp_path: Path
) -> None:
    store = load(tmp_path, STARTED_NODES + text)
    collector = LogStatusCollector(partial(why_no_leader, store, tmp_path), interval=0.01)
    collector.warn_after_seconds = 0.0
    collector.set_process("node0", 1, NodeState.UP, "", 0)
    events = asyncio.Queue[Event]()
    task = asyncio.create_task(collector.run(events.put_nowait))

    async def next_reason(health: Health) -> str:
        async with asyncio.timeout(TIMEOUT):
            while True:
                event = await events.get()
                if isinstance(event, CollectorStatus) and event.health is health:
                    return event.reason

    assert hint in await next_reason(Health.DEGRADED)
    collector.status_by_node["node0"] = Status(0.0, "node0", "leader")
    assert not await next_reason(Health.OK)
    task.cancel()
