"""Finding the processes of an external store whose nodes are already running."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from kvtop.collectors.cluster.external import ExternalClusterCollector
from kvtop.linux.procfs import arguments
from kvtop.model.events import Event, NodeStatus, Role
from kvtop.targets.attach import AttachError
from tests.collectors.helpers import processes, read_line, send_line, until
from tests.workload.external.store_files import load

pytestmark = pytest.mark.live

TIMEOUT = 30
UNREACHABLE_STATUS_PAGE = "[status]\nrole = 'x'\nurl = 'http://[::1]:1/{n}'"
FORK_ON_REQUEST = """
import os, sys
print(flush=True)
sys.stdin.readline()
os.fork()
print(flush=True)
sys.stdin.read()
"""


def make_collector(directory: Path, text: str) -> ExternalClusterCollector:
    store = load(directory, text)
    return ExternalClusterCollector(store, directory / "my.toml", lambda _: None, interval=0.02)


async def discover(collector: ExternalClusterCollector) -> dict[str, int]:
    """Return the PID of each running node."""
    return {target.label: target.pid for target in await collector.discover_targets()}


async def wait_for_exec(*pids: int) -> None:
    """Wait for the command lines, which are empty for a moment during exec."""
    await until(lambda: all(arguments(pid) for pid in pids))


async def wait_for_roles(collector: ExternalClusterCollector, expected: dict[str, Role]) -> None:
    roles: dict[str, Role] = {}
    events = asyncio.Queue[Event]()
    task = asyncio.create_task(collector.run(events.put_nowait))
    async with asyncio.timeout(TIMEOUT):
        while roles != expected:
            event = await events.get()
            if isinstance(event, NodeStatus):
                roles[event.name] = event.role
    task.cancel()


async def test_running_nodes_get_their_roles_from_old_and_new_log_lines(tmp_path: Path) -> None:
    (tmp_path / "node1.log").write_text("old\nleads 2\nan incomplete li")
    (tmp_path / "node2.log").write_text("leads 1\n")
    text = """
        nodes = 2
        first = 1
        find = '^sleep 42117{n}'
        [log]
        file = 'node{n}.log'
        leader = 'leads (?P<term>.)'
    """
    collector = make_collector(tmp_path, text)

    with processes(["sleep", "421172"], ["sleep", "421171"]) as (node2, node1):
        await wait_for_exec(node1.pid, node2.pid)
        assert await discover(collector) == {"node1": node1.pid, "node2": node2.pid}
        await wait_for_roles(collector, {"node1": Role.LEADER, "node2": Role.FOLLOWER})

        with (tmp_path / "node2.log").open("a") as log:
            log.write("leads 3\n")
        await wait_for_roles(collector, {"node1": Role.FOLLOWER, "node2": Role.LEADER})


async def test_finding_no_node_is_an_error(tmp_path: Path) -> None:
    text = "nodes = 2\nfind = '^sleep 42119{n}'\n" + UNREACHABLE_STATUS_PAGE

    with pytest.raises(AttachError, match="no process has a command line"):
        await discover(make_collector(tmp_path, text))


async def test_identical_command_lines_are_numbered_by_start_order(tmp_path: Path) -> None:
    text = "nodes = 2\nfind = '^sleep 421173'\n" + UNREACHABLE_STATUS_PAGE
    collector = make_collector(tmp_path, text)
    with processes(["sleep", "421173"], ["sleep", "421173"]) as (first, second):
        await wait_for_exec(first.pid, second.pid)
        assert await discover(collector) == {"node0": first.pid, "node1": second.pid}

        first.kill()
        first.wait()

        assert await discover(collector) == {"node1": second.pid}


async def test_identical_command_lines_are_ambiguous_if_a_node_is_missing(tmp_path: Path) -> None:
    text = "nodes = 2\nfind = '^sleep 421175'\n" + UNREACHABLE_STATUS_PAGE
    with processes(["sleep", "421175"]) as (process,):
        await wait_for_exec(process.pid)

        with pytest.raises(AttachError, match="1 of 2 nodes"):
            await discover(make_collector(tmp_path, text))


@pytest.mark.parametrize("find", ["421174{n}", "4211740"])
async def test_forked_child_is_not_mistaken_for_its_node(tmp_path: Path, find: str) -> None:
    collector = make_collector(tmp_path, f"nodes = 1\nfind = '{find}'\n" + UNREACHABLE_STATUS_PAGE)
    with processes((sys.executable, "-c", FORK_ON_REQUEST, "4211740")) as (process,):
        read_line(process)
        assert await discover(collector) == {"node0": process.pid}

        send_line(process, b"")
        assert read_line(process)  # from the parent
        assert read_line(process)  # from the child

        assert await discover(collector) == {"node0": process.pid}
