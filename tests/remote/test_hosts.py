"""Several hosts in one run, over connections that are made up: the PIDs on all are the same."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Iterator
from dataclasses import fields, is_dataclass, replace
from typing import Any, ClassVar, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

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
from kvtop.profile.ring import GroupKey, SampleFilter
from kvtop.profile.scope import Scope
from kvtop.profile.stacks import StackTable
from kvtop.recording.codec import dump_line, pack
from kvtop.recording.samples import SampleEncoder
from kvtop.remote.connection import AgentConnection, Clock, ConnectionFailed
from kvtop.remote.host import Host
from kvtop.remote.merging import Merger
from kvtop.remote.session import RemoteSession
from kvtop.remote.translation import with_unique_ids
from kvtop.session.base import StartError
from kvtop.state.run_state import RunInfo
from kvtop.workload.external.monitor import ExternalStore
from tests.collectors.helpers import until
from tests.factories.recordings import EVENT_CLASSES, strategy, table_of
from tests.faults.helpers import started
from tests.widgets.render import screen_text, widget_text

PID = 7
HOT = Frame("hot", "shop", FrameKind.NATIVE)


def travelled(message: object) -> Any:
    return json.loads(dump_line(message))


class FakeConnection:
    """A host whose clock is 100 s ahead, with one process; ``say`` sends what its agent would."""

    open_ones: ClassVar[dict[str, FakeConnection]] = {}
    refused: ClassVar[set[str]] = set()

    def __init__(self, address: Address, _program: object, _sudo: bool, handle: Any) -> None:
        self.address = address
        self.clock = Clock()
        self.cpus, self.cpu = 2, "made up"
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
        self.open_ones[self.address.host] = self

    async def call(self, method: str, *arguments: Any) -> Any:
        self.calls.append((method, *arguments))
        if method == "annotate":
            return travelled(Listing(samples=5))
        if method == "list_tasks":
            return "main"
        if method == "start":
            self.say(TargetsChanged(self.now, (Target(f"shop({PID})", PID, Role.OTHER),)))
            info = RunInfo("shop", self.address.host, "6.1", "6.1", "off", self.now, 0.0, False)
            return travelled([info, []])
        return None

    async def close(self) -> None:
        if not self.lost.done():
            self.lost.set_result("closed.")

    @property
    def now(self) -> float:
        return time.monotonic() + 100

    def say(self, event: Event) -> None:
        self._handle(travelled(pack(event)))

    def sample(self, count: int) -> None:
        stack = self._table.stack_id([self._table.intern(HOT)])
        samples = [StackSample(self.now, PID, PID, "shop", "cpu-clock", 1, stack)] * count
        for line in self._encoder.lines(SampleBatch.__name__, samples):
            self._handle(travelled(line))


class FakeHost(Host):
    connection_type = cast(type[AgentConnection], FakeConnection)


class SessionOfHosts(RemoteSession):
    host_type = FakeHost


Hosts = dict[str, FakeConnection]


@pytest.fixture
def there() -> Hosts:
    FakeConnection.open_ones.clear()
    FakeConnection.refused.clear()
    return FakeConnection.open_ones


def session(*names: str, again: bool = True, own: ExternalStore | None = None) -> Any:
    """On these hosts, or on those of somebody's own store."""
    config = Config() if own else Config(ssh=hosts(",".join(names)), attach_name="shop")
    return started(SessionOfHosts(config, again, own))


async def test_the_same_pid_on_two_hosts_is_two_processes(there: Hosts) -> None:
    async with session("db1", "root@db2") as run:
        there["db1"].sample(30)
        there["db2"].sample(10)
        state, ring = run.state, run.state.ring
        assert list(state.targets) == ["db1: shop(7)", "db2: shop(7)"]
        assert {pid_on_host(target.pid) for target in state.targets.values()} == {PID}
        by_host = ring.stack_counts_by(SampleFilter(), GroupKey.HOST)
        assert [(host, *fold.values()) for host, fold in by_host.items()] == [
            ("db1", 30),
            ("db2", 10),
        ]
        assert list(ring.stack_counts_by(SampleFilter(), GroupKey.LABEL)) == list(state.targets)
        assert list(ring.stack_counts_by(SampleFilter(), GroupKey.THREAD)) == [
            "db1: shop (7)",
            "db2: shop (7)",
        ]
        assert sum(ring.stack_counts(SampleFilter(labels=frozenset(("db2",)))).values()) == 10
        # One function, whoever runs it, and one time axis with its error.
        assert len(ring.stack_counts()) == 1
        assert abs((ring.last_time or 0) - time.monotonic()) < 5
        assert all(s.clock_error == there[name].clock.error for name, s in state.hosts.items())


async def test_nodes_of_a_store_on_several_hosts_are_one_cluster(there: Hosts) -> None:
    """Of two that say they lead, the one of the newer term does."""
    own = ExternalStore(("node0", "node1", "node2"), ("db1", "root@db2", "db1"), find="x")
    async with session(own=own) as run:
        db1, db2, cluster = there["db1"], there["db2"], run.state.cluster
        assert [db.calls[0][-1]["nodes"] for db in (db1, db2)] == [["node0", "node2"], ["node1"]]
        up = NodeStatus(db1.now, "node0", PID, NodeState.UP)
        db1.say(replace(up, role=Role.LEADER, term=1, commit=5))
        db2.say(replace(up, name="node1", role=Role.LEADER, term=2, commit=9))
        db1.say(replace(up, role=Role.LEADER, term=1, commit=6))
        db1.say(CollectorStatus(db1.now, "cluster", Health.DEGRADED, "No line says who leads."))
        old, new = cluster.nodes["db1: node0"], cluster.nodes["db2: node1"]
        assert (old.role, old.leader, old.lag) == (Role.FOLLOWER, "db2: node1", 3)
        assert cluster.leader == new.name
        assert run.state.health("cluster").health is Health.OK
        # That the old one led is known before, and no election.
        assert [m.text for m in run.state.markers.items] == ["db2: node1 is leader in term 2"]
        FakeConnection.refused.add("db2")
        db2.lost.set_result("ssh to db2 ended: broken pipe.")
        await until(lambda: cluster.nodes["db2: node1"].state is NodeState.SILENT)
        # The host that is lost may have the leader: nothing is wrong with the file.
        db1.say(replace(up, role=Role.FOLLOWER, term=2, commit=9))
        db1.say(CollectorStatus(db1.now, "cluster", Health.DEGRADED, "No line says who leads."))
        assert "No line" not in run.state.health("cluster").reason


def test_where_one_host_has_no_samples_the_others_are_added_up_once_a_second() -> None:
    merger = Merger(("db1", "db2", "db3"))
    for number in (1, 2, 3):
        merger.take(number, HostStatus(0.0, "", True, 0.0))
    stats = [PipelineStats(at, at, 0, 0, 0, None, "", 99, "fp") for at in range(5)]
    merged = [merger.take(number, one) for one in stats for number in (1, 2)]
    assert [one.samples for one in merged if isinstance(one, PipelineStats)] == [1, 3, 5, 7]


async def test_a_host_that_is_lost_is_named_and_the_others_go_on(there: Hosts) -> None:
    FakeConnection.refused.add("db3")
    async with session("db1", "db2", "db3") as run:
        assert run.state.disconnected_hosts == ["db3"] and "MISSING db3" in run.banner
        there["db2"].lost.set_result("ssh to db2 ended: broken pipe.")
        FakeConnection.refused.add("db2")
        await until(lambda: run.state.disconnected_hosts == ["db2", "db3"])
        there["db1"].sample(5)
        assert len(run.state.ring) == 5 and not run.ended and not run.failed
        assert "MISSING db2, db3" in run.banner
        assert "db2: connection lost" in [one.text for one in run.state.markers.items]
        FakeConnection.refused.clear()
        await until(lambda: not run.state.disconnected_hosts)
        there["db3"].sample(5)
        assert len(run.state.ring) == 10 and not run.banner


async def test_the_screen_has_the_hosts_in_one_table_and_says_who_is_missing(there: Hosts) -> None:
    async with session("db1", "db2") as run:
        now = there["db1"].now
        for name in ("db1", "db2"):
            there[name].say(CounterReading(now, 1.0, f"shop({PID})", "task-clock", 120.0, "msec"))
            there[name].say(ProcessUsage(now, f"shop({PID})", PID, 12.5, 1 << 20, 3, "running"))
        there["db2"].lost.set_result("gone.")
        FakeConnection.refused.add("db2")
        await until(lambda: "refused" in run.state.hosts["db2"].reason)
        app = KvtopApp(run)
        async with app.run_test(size=(120, 40)) as pilot:
            app.tick()
            await pilot.pause()
            assert "db2 is missing: db2 cannot be reached by ssh" in screen_text(app)
            processes = widget_text(app.dashboard.targets)
            assert re.search(r"db1: shop\(7\) +running +12% ", processes)
            assert re.search(r"db2: shop\(7\) +no host +–", processes)
            assert re.search(r"all +db1 +db2", widget_text(app.dashboard.perf_stat))


async def test_without_a_screen_what_is_lost_is_a_failure_at_the_end(there: Hosts) -> None:
    FakeConnection.refused.add("db3")
    async with session("db1", "db2", "db3", again=False) as run:
        assert run.incomplete and not run.failed
        assert run.epilogue.startswith("db3: db3 cannot be reached")
        there["db1"].lost.set_result("gone.")
        there["db2"].lost.set_result("gone.")
        await until(lambda: run.failed)


async def test_where_no_host_answers_each_says_why(there: Hosts) -> None:
    FakeConnection.refused |= {"db1", "db2"}
    with pytest.raises(StartError, match=r"db1 cannot be reached.*db2 cannot be reached"):
        async with session("db1", "db2"):
            pass


def stats(at: float, samples: int) -> PipelineStats:
    return PipelineStats(at, samples, 0, 0, 0, None, "cpu-clock", 99, "fp")


async def test_rates_are_of_all_hosts_and_not_between_two(there: Hosts) -> None:
    async with session("db1", "db2") as run:
        begun = there["db1"].now
        for second in range(9):
            there["db1"].say(stats(begun + second, 100 * second))
            there["db2"].say(stats(begun + second + 0.01, 50 * second))
        rates = [rate for _, rate in run.state.sample_rate.since(0.0)]
        assert len(rates) == 8 and all(rate == pytest.approx(150, rel=0.02) for rate in rates)


async def test_what_one_host_lacks_does_not_hide_the_others(there: Hosts) -> None:
    async with session("db1", "db2") as run:
        now = there["db1"].now
        there["db1"].say(CollectorStatus(now, "perf_stat", Health.OK))
        there["db2"].say(CollectorStatus(now, "perf_stat", Health.UNAVAILABLE, "No permission."))
        status = run.state.health("perf_stat")
        assert status.health is Health.DEGRADED and status.reason == "On db2: No permission."
        there["db2"].lost.set_result("gone.")
        await until(lambda: run.state.health("perf_stat").health is Health.OK)


@pytest.mark.parametrize("tool", [one for one in TraceView if one is not TraceView.MEMORY])
async def test_a_tool_has_rows_of_each_host_and_a_state(there: Hosts, tool: TraceView) -> None:
    async with session("db1", "db2") as run:
        run.collectors.follow_tool(tool)
        await until(lambda: all(("follow_tool", tool) in host.calls for host in there.values()))
        await asyncio.sleep(0)
        for name in ("db1", "db2"):
            now = there[name].now
            there[name].say(CollectorStatus(now, tool, Health.OK))
            row = QueueRow(PID, PID, "shop", 1, 0.5, 0.1, None, 1.0)
            there[name].say(TraceReading(tool, TraceCoverage(now, 1.0, 1.0, 10.0, 0), (row,)))
            there[name].say(CollectorStatus(now, tool, Health.OK))
        reading = run.state.traces.reading(tool)
        assert [run.state.info.name_process("shop", row.pid) for row in reading.rows] == [
            "db1: shop(7)",
            "db2: shop(7)",
        ]
        assert reading.coverage.event_rate == 20
        assert run.state.health(tool).health is Health.OK


def busy(at: float, ran: float, queued: float) -> ProcessActivity:
    thread = ThreadActivity(PID, "shop", ran, queued, 10, ())
    cpu = CpuActivity(user_seconds=ran)
    return ProcessActivity(at, 1.0, f"shop({PID})", PID, (thread,), cpu=cpu)


async def test_findings_name_the_host_and_each_machine_is_judged_by_itself(there: Hosts) -> None:
    async with session("db1", "db2") as run:
        begun = there["db1"].now
        for second in range(12):
            for name, full in (("db1", 0.1), ("db2", 2.0)):
                there[name].say(busy(begun + second, 0.4, 0.0 if name == "db1" else 0.6))
                there[name].say(MachineActivity(begun + second, 1.0, full, 2))
        found = Diagnoser(run.state).diagnosis(Scope()).findings
        (waits,) = [one for one in found if one.kind == "cpu-wait"]
        assert waits.text.startswith("db2: Host CPUs are saturated") and waits.host == "db2"
        assert all(one.text.startswith(("db1", "db2")) for one in found)


async def test_what_is_asked_goes_to_the_right_host(there: Hosts) -> None:
    async with session("db1", "db2") as run:
        there["db1"].sample(3)
        there["db2"].sample(9)
        now = time.monotonic()
        listing = await run.collectors.annotate(HOT, now - 9, now + 9, None)
        assert listing.samples == 5 and listing.remark == "Samples of db2 alone, not of db1."
        await run.collectors.annotate(HOT, now - 9, now + 9, "db1: shop(7)")
        for name in ("db1", "db2"):
            (asked,) = [call for call in there[name].calls if call[0] == "annotate"]
            assert asked[1] == HOT and asked[4] == [PID]
            assert asked[2] == pytest.approx(now - 9 + 100, abs=0.1)
        await run.collectors.list_tasks(run.state.targets["db2: shop(7)"].pid)
        assert ("list_tasks", PID) in there["db2"].calls
        assert "list_tasks" not in [call[0] for call in there["db1"].calls]
        run.collectors.follow_tool(TraceView.MEMORY)
        assert "works with one host" in run.state.health(TraceView.MEMORY).reason.lower()


@pytest.mark.parametrize("kind", EVENT_CLASSES)
@settings(max_examples=3)
@given(st.data())
def test_every_pid_of_an_event_tells_its_host(kind: type[Event], data: st.DataObject) -> None:
    event = data.draw(strategy(kind, table_of()))
    here, there = (
        list(pids(with_unique_ids(event, 1, "a"))),
        list(pids(with_unique_ids(event, 2, "b"))),
    )
    assert all(a != b for a, b in zip(here, there, strict=True) if a)
    assert [pid_on_host(pid) for pid in here] == [pid_on_host(pid) for pid in there]


def pids(value: Any) -> Iterator[int]:
    if isinstance(value, StackSample):
        yield from (value.pid, value.tid)
    elif isinstance(value, tuple):
        for item in value:
            yield from pids(item)
    elif is_dataclass(value):
        for field in fields(value):
            held = getattr(value, field.name)
            if field.name in ("pid", "tid", "parent", "thread"):
                yield held or 0
            else:
                yield from pids(held)


def test_hosts_have_names_that_tell_them_apart() -> None:
    assert host_labels(hosts("root@db1,db2:2222")) == ("db1", "db2")
    assert host_labels(hosts("a@db,b@db")) == ("a@db", "b@db")
    assert host_labels(hosts("db:1,db:2")) == ("db:1", "db:2")
    with pytest.raises(ValueError, match="each host once"):
        hosts("db1,db1")
