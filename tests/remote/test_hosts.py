"""Runs on several hosts, over fake connections. Every host has a process with the same PID."""

from __future__ import annotations

import asyncio
import json
import re
import time
from dataclasses import replace
from typing import Any, ClassVar, cast

import pytest

from kvtop.app.app import KvtopApp
from kvtop.config.settings import Config
from kvtop.config.values import Address, host_labels, hosts
from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.events import (
    CollectorStatus,
    CounterReading,
    CpuActivity,
    Event,
    Health,
    HostStatus,
    MachineActivity,
    NodeState,
    NodeStatus,
    PipelineStats,
    ProcessActivity,
    ProcessUsage,
    Role,
    SampleBatch,
    StackSample,
    Target,
    TargetsChanged,
    ThreadActivity,
    pid_on_host,
)
from kvtop.events.trace import QueueRow, TraceCoverage, TraceReading, TraceView
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.listing import Listing
from kvtop.profile.model import Split
from kvtop.profile.ring import SampleFilter
from kvtop.profile.scope import Scope
from kvtop.profile.stacks import StackTable
from kvtop.recording.codec import dump_line, pack
from kvtop.recording.samples import SampleEncoder
from kvtop.remote.clock import RemoteClock
from kvtop.remote.connection import AgentConnection, ConnectionFailed
from kvtop.remote.host import Host
from kvtop.remote.merging import Merger
from kvtop.remote.session import RemoteSession
from kvtop.session.errors import StartError
from kvtop.state.run_state import RunInfo
from kvtop.workload.external.monitor import ExternalStore
from tests.collectors.helpers import until
from tests.faults.helpers import started
from tests.profiles import grouped
from tests.widgets.render import screen_text, widget_text

PID = 7
HOT = Frame("hot", "shop", FrameKind.NATIVE)


def over_the_wire(message: object) -> Any:
    return json.loads(dump_line(message))


class FakeConnection:
    """A host whose clock is 100 s ahead, with one process; ``send`` sends what its agent would."""

    by_host: ClassVar[dict[str, FakeConnection]] = {}
    refused: ClassVar[set[str]] = set()

    def __init__(self, address: Address, _program: object, _sudo: bool, handle: Any) -> None:
        self.address = address
        self.clock = RemoteClock()
        self.cpus, self.cpu = 2, "Fake CPU"
        self.heard_at = time.monotonic()
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.calls: list[tuple[Any, ...]] = []
        self._handle = handle
        self._table = StackTable()
        self._encoder = SampleEncoder(self._table)

    async def open(self) -> None:
        if self.address.host in self.refused:
            raise ConnectionFailed(f"{self.address} cannot be reached by ssh: connection refused.")
        now = time.monotonic()
        self.clock.measure(now - 0.001, now + 100, now + 0.001)
        self.by_host[self.address.host] = self

    async def call(self, method: str, *arguments: Any) -> Any:
        self.calls.append((method, *arguments))
        if method == "annotate":
            return over_the_wire(Listing(samples=5))
        if method == "list_tasks":
            return "main"
        if method == "start":
            self.send(TargetsChanged(self.now, (Target(f"shop({PID})", PID, Role.OTHER),)))
            info = RunInfo("shop", self.address.host, "6.1", "6.1", "off", self.now, 0.0, False)
            return over_the_wire([info, []])
        return None

    async def close(self) -> None:
        if not self.lost.done():
            self.lost.set_result("closed.")

    @property
    def now(self) -> float:
        return time.monotonic() + 100

    def send(self, event: Event) -> None:
        self._handle(over_the_wire(pack(event)))

    def sample(self, count: int) -> None:
        stack = self._table.stack_id([self._table.intern(HOT)])
        samples = [StackSample(self.now, PID, PID, "shop", "cpu-clock", 1, stack)] * count
        for line in self._encoder.lines(SampleBatch.__name__, samples):
            self._handle(over_the_wire(line))


class FakeHost(Host):
    connection_type = cast(type[AgentConnection], FakeConnection)


class FakeSession(RemoteSession):
    host_type = FakeHost


Connections = dict[str, FakeConnection]


@pytest.fixture
def connections() -> Connections:
    FakeConnection.by_host.clear()
    FakeConnection.refused.clear()
    return FakeConnection.by_host


def session(*names: str, reconnect: bool = True, own: ExternalStore | None = None) -> Any:
    """Start a session on the named hosts, or on those of an external store."""
    config = Config() if own else Config(ssh=hosts(",".join(names)), attach_name="shop")
    return started(FakeSession(config, reconnect, own))


async def test_the_same_pid_on_two_hosts_is_two_processes(connections: Connections) -> None:
    async with session("db1", "root@db2") as run:
        connections["db1"].sample(30)
        connections["db2"].sample(10)
        state, ring = run.state, run.state.ring
        assert list(state.targets) == ["db1: shop(7)", "db2: shop(7)"]
        assert {pid_on_host(target.pid) for target in state.targets.values()} == {PID}
        by_host = grouped(ring, SampleFilter(), Split.HOST)
        assert [(host, *counts.values()) for host, counts in by_host.items()] == [
            ("db1", 30),
            ("db2", 10),
        ]
        assert list(grouped(ring, SampleFilter(), Split.COMMAND)) == list(state.targets)
        assert list(grouped(ring, SampleFilter(), Split.THREAD)) == [
            "db1: shop (7)",
            "db2: shop (7)",
        ]
        assert sum(ring.stack_counts(SampleFilter(labels=frozenset(("db2",)))).values()) == 10
        # Stacks are shared between hosts, and all timestamps are on the local clock.
        assert len(ring.stack_counts()) == 1
        assert abs((ring.last_time or 0) - time.monotonic()) < 5
        assert all(
            status.clock_error == connections[name].clock.error
            for name, status in state.hosts.items()
        )


async def test_nodes_on_several_hosts_form_one_cluster(connections: Connections) -> None:
    """If two nodes claim to lead, the one with the higher term does."""
    own = ExternalStore(("node0", "node1", "node2"), ("db1", "root@db2", "db1"), find="x")
    async with session(own=own) as run:
        db1, db2, cluster = connections["db1"], connections["db2"], run.state.cluster
        assert [db.calls[0][-1]["nodes"] for db in (db1, db2)] == [["node0", "node2"], ["node1"]]
        up = NodeStatus(db1.now, "node0", PID, NodeState.UP)
        db1.send(replace(up, role=Role.LEADER, term=1, commit=5))
        db2.send(replace(up, name="node1", role=Role.LEADER, term=2, commit=9))
        db1.send(replace(up, role=Role.LEADER, term=1, commit=6))
        db1.send(CollectorStatus(db1.now, "cluster", Health.DEGRADED, "No line says who leads."))
        old, new = cluster.nodes["db1: node0"], cluster.nodes["db2: node1"]
        assert (old.role, old.leader, old.lag) == (Role.FOLLOWER, "db2: node1", 3)
        assert cluster.leader == new.name
        assert run.state.health("cluster").health is Health.OK
        # The stale leader's claim is not shown as an election.
        assert [marker.text for marker in run.state.markers.items] == [
            "db2: node1 is leader in term 2"
        ]
        FakeConnection.refused.add("db2")
        db2.lost.set_result("ssh to db2 ended: broken pipe.")
        await until(lambda: cluster.nodes["db2: node1"].state is NodeState.SILENT)
        # The leader may be on the lost host, so db1's complaint is suppressed.
        db1.send(replace(up, role=Role.FOLLOWER, term=2, commit=9))
        db1.send(CollectorStatus(db1.now, "cluster", Health.DEGRADED, "No line says who leads."))
        assert "No line" not in run.state.health("cluster").reason


def test_a_silent_host_does_not_hold_back_the_statistics_of_the_others() -> None:
    merger = Merger(("db1", "db2", "db3"))
    for number in (1, 2, 3):
        merger.merge(number, HostStatus(0.0, "", True, 0.0))
    stats = [PipelineStats(at, at, 0, 0, 0, None, "", 99, "fp") for at in range(5)]
    merged = [merger.merge(number, report) for report in stats for number in (1, 2)]
    assert [total.samples for total in merged if isinstance(total, PipelineStats)] == [1, 3, 5, 7]


async def test_a_lost_host_is_named_while_the_others_continue(connections: Connections) -> None:
    FakeConnection.refused.add("db3")
    async with session("db1", "db2", "db3") as run:
        assert run.state.disconnected_hosts == ["db3"] and "MISSING db3" in run.banner
        connections["db2"].lost.set_result("ssh to db2 ended: broken pipe.")
        FakeConnection.refused.add("db2")
        await until(lambda: run.state.disconnected_hosts == ["db2", "db3"])
        connections["db1"].sample(5)
        assert len(run.state.ring) == 5 and not run.ended and not run.failed
        assert "MISSING db2, db3" in run.banner
        assert "db2: connection lost" in [marker.text for marker in run.state.markers.items]
        FakeConnection.refused.clear()
        await until(lambda: not run.state.disconnected_hosts)
        connections["db3"].sample(5)
        assert len(run.state.ring) == 10 and not run.banner


async def test_the_dashboard_lists_all_hosts_and_names_the_missing_one(
    connections: Connections,
) -> None:
    async with session("db1", "db2") as run:
        now = connections["db1"].now
        for name in ("db1", "db2"):
            connections[name].send(
                CounterReading(now, 1.0, f"shop({PID})", "task-clock", 120.0, "msec")
            )
            connections[name].send(
                ProcessUsage(now, f"shop({PID})", PID, 12.5, 1 << 20, 3, "running")
            )
        connections["db2"].lost.set_result("gone.")
        FakeConnection.refused.add("db2")
        await until(lambda: "refused" in run.state.hosts["db2"].reason)
        app = KvtopApp(run)
        async with app.run_test(size=(120, 40)) as pilot:
            app.tick()
            await pilot.pause()
            assert "db2 is missing: db2 cannot be reached by ssh" in screen_text(app)
            processes = widget_text(app.shown.dashboard.targets)
            assert re.search(r"db1: shop\(7\) +running +12% ", processes)
            assert re.search(r"db2: shop\(7\) +no host +–", processes)
            await pilot.press("5")  # The perf stat pane has room for host columns when maximized.
            app.tick()
            await pilot.pause()
            assert re.search(r"all +db1 +db2", widget_text(app.shown.dashboard.perf_stat))


async def test_without_reconnect_a_lost_host_makes_the_run_incomplete(
    connections: Connections,
) -> None:
    FakeConnection.refused.add("db3")
    async with session("db1", "db2", "db3", reconnect=False) as run:
        assert run.incomplete and not run.failed
        assert run.epilogue.startswith("db3: db3 cannot be reached")
        connections["db1"].lost.set_result("gone.")
        connections["db2"].lost.set_result("gone.")
        await until(lambda: run.failed)


async def test_the_start_error_has_the_reason_of_each_host(connections: Connections) -> None:
    FakeConnection.refused |= {"db1", "db2"}
    with pytest.raises(StartError, match=r"db1 cannot be reached.*db2 cannot be reached"):
        async with session("db1", "db2"):
            pass


def stats(at: float, samples: int) -> PipelineStats:
    return PipelineStats(at, samples, 0, 0, 0, None, "cpu-clock", 99, "fp")


async def test_the_sample_rate_is_the_sum_over_all_hosts(connections: Connections) -> None:
    async with session("db1", "db2") as run:
        start = connections["db1"].now
        for second in range(9):
            connections["db1"].send(stats(start + second, 100 * second))
            connections["db2"].send(stats(start + second + 0.01, 50 * second))
        rates = [rate for _, rate in run.state.sample_rate.since(0.0)]
        assert len(rates) == 8 and all(rate == pytest.approx(150, rel=0.02) for rate in rates)


async def test_a_collector_that_fails_on_one_host_is_degraded(connections: Connections) -> None:
    async with session("db1", "db2") as run:
        now = connections["db1"].now
        connections["db1"].send(CollectorStatus(now, "perf_stat", Health.OK))
        connections["db2"].send(
            CollectorStatus(now, "perf_stat", Health.UNAVAILABLE, "No permission.")
        )
        status = run.state.health("perf_stat")
        assert status.health is Health.DEGRADED and status.reason == "On db2: No permission."
        connections["db2"].lost.set_result("gone.")
        await until(lambda: run.state.health("perf_stat").health is Health.OK)


@pytest.mark.parametrize("view", [view for view in TraceView if view is not TraceView.MEMORY])
async def test_a_trace_view_has_the_rows_of_all_hosts(
    connections: Connections, view: TraceView
) -> None:
    async with session("db1", "db2") as run:
        run.collectors.follow_tool(view)
        await until(
            lambda: all(("follow_tool", view) in host.calls for host in connections.values())
        )
        await asyncio.sleep(0)
        for name in ("db1", "db2"):
            now = connections[name].now
            connections[name].send(CollectorStatus(now, view, Health.OK))
            row = QueueRow(PID, PID, "shop", 1, 0.5, 0.1, None, 1.0)
            connections[name].send(
                TraceReading(view, TraceCoverage(now, 1.0, 1.0, 10.0, 0), (row,))
            )
            connections[name].send(CollectorStatus(now, view, Health.OK))
        reading = run.state.traces.reading(view)
        assert [run.state.info.name_process("shop", row.pid) for row in reading.rows] == [
            "db1: shop(7)",
            "db2: shop(7)",
        ]
        assert reading.coverage.event_rate == 20
        assert run.state.health(view).health is Health.OK


def busy(at: float, cpu_seconds: float, run_queue_seconds: float) -> ProcessActivity:
    thread = ThreadActivity(PID, "shop", cpu_seconds, run_queue_seconds, 10)
    cpu = CpuActivity(user_seconds=cpu_seconds)
    return ProcessActivity(at, 1.0, f"shop({PID})", PID, (thread,), cpu=cpu)


async def test_each_host_is_diagnosed_separately_and_named_in_its_findings(
    connections: Connections,
) -> None:
    async with session("db1", "db2") as run:
        start = connections["db1"].now
        for second in range(12):
            for name, busy_cores in (("db1", 0.1), ("db2", 2.0)):
                connections[name].send(busy(start + second, 0.4, 0.0 if name == "db1" else 0.6))
                connections[name].send(MachineActivity(start + second, 1.0, busy_cores, 2))
        findings = Diagnoser(run.state).diagnosis(Scope()).findings
        (waits,) = [finding for finding in findings if finding.kind == "cpu-wait"]
        assert waits.text.startswith("db2: Host CPUs are saturated") and waits.host == "db2"
        assert all(finding.text.startswith(("db1", "db2")) for finding in findings)


async def test_calls_are_routed_to_the_right_host(connections: Connections) -> None:
    async with session("db1", "db2") as run:
        connections["db1"].sample(3)
        connections["db2"].sample(9)
        now = time.monotonic()
        listing = await run.collectors.annotate(HOT, now - 9, now + 9, None)
        assert (
            listing.samples == 5
            and listing.remark == "Showing samples from db2 only, not from db1."
        )
        await run.collectors.annotate(HOT, now - 9, now + 9, "db1: shop(7)")
        for name in ("db1", "db2"):
            (request,) = [call for call in connections[name].calls if call[0] == "annotate"]
            assert request[1] == HOT and request[4] == [PID]
            assert request[2] == pytest.approx(now - 9 + 100, abs=0.1)
        await run.collectors.list_tasks(run.state.targets["db2: shop(7)"].pid)
        assert ("list_tasks", PID) in connections["db2"].calls
        assert "list_tasks" not in [call[0] for call in connections["db1"].calls]
        run.collectors.follow_tool(TraceView.MEMORY)
        assert "works with one host" in run.state.health(TraceView.MEMORY).reason.lower()


def test_host_labels_are_as_short_as_possible_but_distinct() -> None:
    assert host_labels(hosts("root@db1,db2:2222")) == ("db1", "db2")
    assert host_labels(hosts("a@db,b@db")) == ("a@db", "b@db")
    assert host_labels(hosts("db:1,db:2")) == ("db:1", "db:2")
    with pytest.raises(ValueError, match="each host once"):
        hosts("db1,db1")
