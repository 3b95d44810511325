"""Node status: from a real HTTP answer to events, lag, and silence."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import MISSING, fields

from kvtop.collectors.cluster.status import TIMEOUT, ClusterCollector
from kvtop.events import CollectorStatus, Health, NodeState, NodeStatus, Role
from kvtop.workload.status import NodeReport
from tests.collectors.helpers import collect, of_kind


def report(name: str, role: str, commit: int, term: int = 3) -> NodeReport:
    """What does not matter here is 0."""
    named = {"name": name, "role": role, "commit": commit, "term": term, "leader": "node0"}
    named |= {"keys": 5, "fdatasync_p99": 0.002, "peers": (), "voters": (0, 1, 2), "learners": ()}
    named |= {"snapshot_running": False, "failure": ""}
    needed = [field.name for field in fields(NodeReport) if field.default is MISSING]
    return NodeReport(**(dict.fromkeys(needed, 0) | named))  # type: ignore[arg-type]


async def serve(answer: Callable[[], bytes | None]) -> tuple[asyncio.Server, int]:
    """A status port; ``None`` is a node that hangs."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        body = answer()
        if body is None:
            await asyncio.sleep(5)
        else:
            writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    return server, server.sockets[0].getsockname()[1]


async def test_figures_and_lag_behind_the_leader_of_the_highest_term() -> None:
    reports = [
        report("node0", "leader", 100, term=3),
        report("node1", "follower", 93),
        report("node2", "leader", 500, term=2),
    ]
    collector = ClusterCollector(interval=0.05)
    servers = []
    for item in reports:
        body = json.dumps(item.to_json()).encode()
        server, port = await serve(lambda body=body: body)  # type: ignore[misc]
        servers.append(server)
        collector.set_process(item.name, 4242, NodeState.UP, "127.0.0.1", port)
    events = await collect(collector, lambda es: len(es) >= 4)
    for server in servers:
        server.close()
    found = {e.name: e for e in events if isinstance(e, NodeStatus)}
    assert found["node0"].role is Role.LEADER and found["node0"].lag == 0
    assert found["node1"].role is Role.FOLLOWER and found["node1"].lag == 7
    assert found["node1"].fdatasync_p99 == 0.002 and found["node1"].keys == 5
    assert found["node2"].lag == 0
    status = next(e for e in events if isinstance(e, CollectorStatus))
    assert status.health is Health.OK


async def test_silence_is_no_figure_and_down_is_not_asked() -> None:
    asked = 0

    def hang() -> None:
        nonlocal asked
        asked += 1

    server, port = await serve(hang)
    collector = ClusterCollector(interval=10)
    collector.set_process("node0", 7, NodeState.UP, "127.0.0.1", port)
    events = await collect(collector, lambda es: any(isinstance(e, NodeStatus) for e in es))
    silent = next(e for e in events if isinstance(e, NodeStatus))
    assert silent.state is NodeState.UP and silent.role is Role.UNKNOWN
    assert silent.commit is silent.lag is silent.keys is None and "no response" in silent.error
    assert asked
    asked = 0
    collector.set_process("node0", 7, NodeState.PAUSED, "127.0.0.1", port)
    events = await collect(collector, lambda es: any(isinstance(e, NodeStatus) for e in es))
    paused = next(e for e in events if isinstance(e, NodeStatus))
    assert (paused.state, paused.pid, paused.error) == (NodeState.PAUSED, 7, "")
    assert not asked
    server.close()


async def test_a_node_is_not_blamed_for_a_timeout_while_kvtop_was_stalled() -> None:
    body = json.dumps(report("node0", "leader", 100).to_json()).encode()
    answers = [None, body]

    def stall_the_first_time() -> bytes | None:
        if len(answers) > 1:
            time.sleep(1.5 * TIMEOUT)  # The collector shares this event loop.
        return answers.pop(0)

    server, port = await serve(stall_the_first_time)
    collector = ClusterCollector(interval=10)
    collector.set_process("node0", 7, NodeState.UP, "127.0.0.1", port)

    events = await collect(collector, lambda events: bool(of_kind(events, NodeStatus)))

    server.close()
    assert of_kind(events, NodeStatus)[0].role is Role.LEADER


async def test_a_node_that_starts_is_up_once_it_answers() -> None:
    body = json.dumps(report("node0", "candidate", 0).to_json()).encode()
    collector = ClusterCollector(interval=0.05)
    collector.set_process("node0", 7, NodeState.STARTING, "127.0.0.1", 1)
    events = await collect(collector, lambda es: any(isinstance(e, NodeStatus) for e in es))
    assert next(e.state for e in events if isinstance(e, NodeStatus)) is NodeState.STARTING
    server, port = await serve(lambda: body)
    collector.set_process("node0", 7, NodeState.STARTING, "127.0.0.1", port)
    events = await collect(collector, lambda es: 0 in [e.commit for e in of_kind(es, NodeStatus)])
    server.close()
    newest = [e for e in events if isinstance(e, NodeStatus)][-1]
    assert newest.state is NodeState.UP and newest.role is Role.CANDIDATE


async def test_a_node_that_answered_once_does_not_start_again() -> None:
    body = json.dumps(report("node0", "follower", 0).to_json()).encode()
    answers = [body]
    server, port = await serve(lambda: answers.pop() if answers else None)
    collector = ClusterCollector(interval=0.05)
    collector.set_process("node0", 7, NodeState.STARTING, "127.0.0.1", port)
    events = await collect(collector, lambda es: any(e.error for e in of_kind(es, NodeStatus)))
    server.close()
    states = [e.state for e in events if isinstance(e, NodeStatus)]
    assert states[0] is NodeState.UP and states[-1] is NodeState.UP
    assert any(isinstance(e, CollectorStatus) and e.health is Health.UNAVAILABLE for e in events)


async def test_a_node_that_never_answers_is_not_starting_for_ever() -> None:
    collector = ClusterCollector(interval=0.05, max_start=0.2)
    collector.set_process("node0", 7, NodeState.STARTING, "127.0.0.1", 1)
    events = await collect(collector, lambda es: any(e.error for e in of_kind(es, NodeStatus)))
    states = [e.state for e in events if isinstance(e, NodeStatus)]
    assert states[0] is NodeState.STARTING and states[-1] is NodeState.UP
