"""Somebody's own Raft store: its file, what its logs and status pages say, and its processes."""

from __future__ import annotations

import asyncio
import http.server
import json
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from kvtop.collectors.cluster.external import ExternalClusterCollector
from kvtop.collectors.cluster.status import LogStatusCollector
from kvtop.collectors.targets.attach import AttachError
from kvtop.events import CollectorStatus, Event, Health, NodeState, NodeStatus, Role, Target
from kvtop.linux.procfs import arguments
from kvtop.util.http_fetch import fetch_json
from kvtop.workload.external import monitor as own_store
from kvtop.workload.external.config import load_store
from kvtop.workload.external.monitor import RoleTracker, StatusPages, why_no_leader
from kvtop.workload.supervisor.cluster_config import ConfigError
from kvtop.workload.supervisor.protocol import Status
from tests.collectors.helpers import answer, order, processes, until
from tests.machine import NOBODY, on_machine
from tests.workload.harness import PATIENCE

EXAMPLES = Path(__file__).parents[3] / "examples"
HEAD = 'nodes = 3\nstart = "sleep {n}"\n'
THERE = "nodes = 2\nfind = 'x'\n"


def write(path: Path, text: str) -> Path:
    file = path / "my.toml"
    file.write_text(text)
    return file


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("nodes = ", "my.toml:1: Invalid value"),
        ("nodes = 3\nstrat = 'x'", "my.toml:2: strat is unknown"),
        ("nodes = '3'", "my.toml:1: nodes must be a number"),
        ("nodes = 0", "nodes must be 1 to 99"),
        ("nodes = 3", "nodes is needed, and either start or find"),
        ("nodes = 3\nfind = 'a'\nclient = 'x'", "client is for nodes that kvtop starts"),
        ("nodes = 1\nfind = 'a'\n[log]\nleader = 'a'", "my.toml:3: log needs a file"),
        ("nodes = 3\nstart = './none'", "my.toml:2: start cannot be run: there is no program"),
        ("nodes = 3\nstart = '\"'", "start is no command: no closing quotation"),
        ("nodes = 3\nstart = 'cd a && ./b'", "my.toml:2: start needs a shell: write sh -c"),
        ("nodes = 3\nstart = 'sleep {n} > log 2>&1'", "start needs a shell"),
        ("nodes = 3\nstart = 'A=1 sleep {n}'", "start needs a shell"),
        ("nodes = 3\nfirst = -1\nstart = 'sleep {n}'", "first must be 0 or more"),
        (f"{HEAD}[log]\nleader = 'a'\n[status]\nterm = 'a'", "status needs an address"),
        (
            f"{HEAD}[status]\nurl = 'localhost:80{{n}}'\nrole = 'a'",
            "url needs an address that begins",
        ),
        (HEAD, "who leads must be told by leader in [log] or role in [status]"),
        (f"{HEAD}[log]\nleader = '('", "my.toml:4: leader is no regular expression"),
        (f"{HEAD}[log]\nleader = '(?P<x>a)'", "leader has a group x: there are node, term"),
        (f"{HEAD}[log]\nboss = 'a'", "my.toml:4: boss is none of file, leader, follower"),
        (f"{HEAD}[status]\nport = 3", "my.toml:4: port is none of url, role"),
        ("nodes = 3\nstart = 'sleep 1'\n[log]\nleader = 'a'", "leader needs a group (?P<node>"),
        (f"hosts = ['a']\n{HEAD}[log]\nleader = 'a'", "my.toml:1: hosts is for nodes that run al"),
        (f"{THERE}hosts = ['a']\n[log]\nleader = 'a'", "hosts must name 2 hosts, one for each"),
        (f"{THERE}hosts = ['a', 'b']\n[log]\nleader = 'a'\nfile = 'a'", "file must begin with /"),
        (f"{THERE}hosts = ['a', 'b']\n[log]\nleader = 'a'\nfile = '/a'", "needs a group (?P<term>"),
    ],
)
def test_a_bad_file_is_refused_with_its_line(text: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as refused:
        load_store(write(tmp_path, text))
    assert reason in str(refused.value)


def test_only_root_starts_nodes_with_sudo(tmp_path: Path) -> None:
    file = write(tmp_path, f"{HEAD.replace('sleep', 'sudo sleep')}[log]\nleader = '(?P<node>a)'")
    tmp_path.chmod(0o755)

    def refused() -> None:
        with pytest.raises(ConfigError, match="start has sudo, and kvtop could not end what"):
            load_store(Path("/mnt", file.name))

    on_machine({"/mnt": tmp_path}, refused, NOBODY)


def test_logs_tell_who_leads_and_the_others_follow(tmp_path: Path) -> None:
    patterns = (
        "leader = 'entering leader state: .*term=(?P<term>\\d+)'\n"
        "candidate = 'entering candidate state'\nfigures = 'commit=(?P<commit>\\d+)'"
    )
    watch = RoleTracker(load_store(write(tmp_path, f"{HEAD}[log]\n{patterns}")))
    for node in ("node0", "node1", "node2"):
        watch.started(node)
    assert watch.read("node1", "[INFO]  raft: entering candidate state: node=1") == "node1"
    assert [one.role for one in watch.statuses(0.0)] == ["unknown", "candidate", "unknown"]
    watch.read("node1", 'entering leader state: leader="n1" term=4')
    assert not watch.read("node1", "commit=17")
    first, second, third = watch.statuses(0.0)
    assert (second.role, second.term, second.commit) == ("leader", 4, 17)
    assert {first.role, third.role} == {"follower"} and first.leader == "node1"
    watch.ended("node1")
    assert watch.leader == ""
    watch.read("node2", "entering leader state: term=5")
    # It was paused, and has not heard of the new one yet.
    watch.read("node1", "entering leader state: term=4")
    assert watch.leader == "node2"


def test_a_pattern_that_takes_exponential_time_is_given_up_and_named(tmp_path: Path) -> None:
    patterns = "candidate = '^(a+)+$'\nleader = 'leads'"
    watch = RoleTracker(load_store(write(tmp_path, f"{HEAD}[log]\n{patterns}")))
    assert not watch.read("node0", "a" * 26 + "!")
    assert watch.problem.startswith("candidate in [log] takes too long, and is ignored now")
    assert watch.read("node0", "leads") == "node0"


def test_the_example_reads_the_log_of_its_store(tmp_path: Path) -> None:
    for program in ("raftCoreRun", "callerMain"):
        (tmp_path / program).write_text("#!/bin/sh")
        (tmp_path / program).chmod(0o755)
    watch = RoleTracker(load_store(EXAMPLES / "kvstorage-raft-cpp.toml", tmp_path))
    for line in (
        "[2026-12-20-0-47-39] [       ticker-func-rf(1)    ]  选举定时器到期且不是leader，开始选举",
        "[func-sendRequestVote rf{1}] elect success  ,current term:{2} ,lastLogIndex:{0}",
        "[Raft::applierTicker() - raft{1}]  m_lastApplied{8}   m_commitIndex{9}",
    ):
        watch.read("start", line)
    (status,) = watch.statuses(0.0)
    told = status.name, status.role, status.term, status.applied, status.commit
    assert told == ("node1", "leader", 2, 8, 9)


@contextmanager
def serving(body_of: Callable[[str], Iterable[bytes]]) -> Iterator[str]:
    """The address of a server that answers a path with these pieces."""

    class Page(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            with suppress(OSError):
                self.wfile.writelines(body_of(self.path))

        def log_message(self, *arguments: object) -> None:
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_a_status_page_tells_them_too(tmp_path: Path) -> None:
    def page(path: str) -> Iterator[bytes]:
        yield json.dumps({"raft": {"state": f"StateLeader{path}", "term": "7"}}).encode()

    with serving(page) as address:
        url = f"{address}/{{n}}"
        status = f"[status]\nurl = '{url}'\nrole = 'raft.state'\nterm = 'raft.term'\ncommit = 'x'"
        text = HEAD.replace("3", "1") + status
        pages = StatusPages(load_store(write(tmp_path, text)))
        told = pages.answers.get(timeout=PATIENCE)
    assert told == {"name": "node0", "role": "leader", "term": "7", "commit": None}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[log]\nleader = 'a'", "No line of the log says who of node0 to node2 leads: correct"),
        ("[log]\nleader = 'a'\nfile = '{n}.log'", "/0.log cannot be read: correct file in [log]."),
        ("[status]\nurl = 'http://[::1]:1/{n}'\nrole = 'a'", "http://[::1]:1/0 fails: [Errno"),
    ],
)
async def test_why_no_leader_is_known(text: str, reason: str, tmp_path: Path) -> None:
    store = load_store(write(tmp_path, HEAD + text))
    collector = LogStatusCollector(partial(why_no_leader, store, tmp_path), interval=0.01)
    collector.warn_after_seconds = 0.0
    collector.set_process("node0", 1, NodeState.UP, "", 0)
    queue = asyncio.Queue[Event]()
    running = asyncio.create_task(collector.run(queue.put_nowait))

    async def wait_for(health: Health) -> str:
        async with asyncio.timeout(PATIENCE):
            while True:
                event = await queue.get()
                if isinstance(event, CollectorStatus) and event.health is health:
                    return event.reason

    assert reason in await wait_for(Health.DEGRADED)
    collector.status_by_node["node0"] = Status(0.0, "node0", "leader")
    assert not await wait_for(Health.OK)
    running.cancel()


def test_a_status_page_without_end_is_left() -> None:
    def page(path: str) -> Iterator[bytes]:
        while True:
            yield b" "
            time.sleep(0.02)

    with serving(page) as address, pytest.raises(TimeoutError, match="no end"):
        fetch_json(f"{address}/", 0.2)


def test_a_log_that_was_emptied_is_read_from_its_start(tmp_path: Path) -> None:
    (log := tmp_path / "log").write_text("old\n")
    files = own_store.LogFiles(own_store.ExternalStore(("node0",), file="log"), tmp_path)
    log.write_text("")
    assert not list(files.read())
    log.write_text("new\nnewer\n")
    assert [line for _, line in files.read()] == ["new", "newer"]


async def test_nodes_that_run_already_are_found_with_what_they_logged(tmp_path: Path) -> None:
    text = "nodes = 2\nfirst = 1\nfind = '^sleep 42117{n}'\n[log]\nfile = 'node{n}.log'\n"
    store = load_store(write(tmp_path, f"{text}leader = 'leads (?P<term>.)'"))
    (tmp_path / "node1.log").write_text("old\nleads 2\nhalf a li")
    (tmp_path / "node2.log").write_text("leads 1\n")
    moves: list[tuple[Target, ...]] = []
    found = ExternalClusterCollector(store, tmp_path / "my.toml", moves.append, interval=0.02)
    with processes(["sleep", "421172"], ["sleep", "421171"]) as both:
        second, first = (process.pid for process in both)
        await until(lambda: arguments(first) and arguments(second))  # exec has not quite ended
        targets = await found.discover_targets()
        assert [(t.label, t.pid) for t in targets] == [("node1", first), ("node2", second)]

        async def wait_for(role: dict[str, Role]) -> None:
            seen: dict[str, Role] = {}
            async with asyncio.timeout(PATIENCE):
                queue = asyncio.Queue[Event]()
                running = asyncio.create_task(found.run(queue.put_nowait))
                while seen != role:
                    if isinstance(event := await queue.get(), NodeStatus):
                        seen[event.name] = event.role
                running.cancel()

        await wait_for({"node1": Role.LEADER, "node2": Role.FOLLOWER})
        with (tmp_path / "node2.log").open("a") as log:
            log.write("leads 3\n")
        await wait_for({"node1": Role.FOLLOWER, "node2": Role.LEADER})
    with pytest.raises(AttachError, match="no process has a command line"):
        await found.discover_targets()
    found.may_be_down = True
    assert await found.discover_targets() == ()


async def test_nodes_of_one_command_line_are_told_apart_by_their_start(tmp_path: Path) -> None:
    text = "nodes = 2\nfind = '^sleep 421173'\n[status]\nrole = 'x'\nurl = 'http://[::1]:1/{n}'"
    store = load_store(write(tmp_path, text))
    with processes(["sleep", "421173"], ["sleep", "421173"]) as (first, second):
        await until(lambda: arguments(first.pid) and arguments(second.pid))
        found = ExternalClusterCollector(store, tmp_path, lambda targets: None)
        both = {target.label: target.pid for target in await found.discover_targets()}
        assert both == {"node0": first.pid, "node1": second.pid}
        first.kill()
        first.wait()
        assert [target.label for target in await found.discover_targets()] == ["node1"]
        with pytest.raises(
            AttachError, match="1 of 2 nodes are running, and kvtop cannot tell which"
        ):
            await ExternalClusterCollector(store, tmp_path, lambda targets: None).discover_targets()


async def test_a_node_that_forks_stays_the_node(tmp_path: Path) -> None:
    text = "nodes = 1\nfind = '421174{n}'\n[status]\nrole = 'x'\nurl = 'http://[::1]:1/{n}'"
    for find in ("421174{n}", "4211740"):
        store = load_store(write(tmp_path, text.replace("421174{n}", find)))
        found = ExternalClusterCollector(store, tmp_path, lambda targets: None)
        code = (
            "import os, sys\nprint(flush=True)\nsys.stdin.readline()\nos.fork()\n"
            "print(flush=True)\nsys.stdin.read()"
        )
        with processes((sys.executable, "-c", code, "4211740")) as (process,):
            # While it is executed it has no command line for a moment.
            answer(process)
            assert [target.pid for target in await found.discover_targets()] == [process.pid]
            order(process, b"")
            assert answer(process) and answer(process)
            assert [target.pid for target in await found.discover_targets()] == [process.pid]
