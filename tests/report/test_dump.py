"""The grouping, order and wording of a dump."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

import pytest

from kvtop.model.events import Holder, KernelState, OnFutex, WaitHolders
from kvtop.model.profile.frames import TRUNCATED_FRAME, Frame, make_frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.dump import Dump
from kvtop.report.schemas import DUMP
from tests.diagnosis.scenario import PID, Scenario
from tests.diagnosis.stacks import app, package, stdlib
from tests.schemas import parse_valid

POOL = (KernelState.FUTEX, (app("work"), stdlib("Queue.get", "queue.py")))
SLEEPER = (KernelState.SLEEP, (app("beat"),))


def locking(name: str) -> tuple[KernelState, Sequence[Frame]]:
    return KernelState.MUTEX, (app(name),)


def dump_of(
    *threads: tuple[KernelState, Sequence[Frame]], holders: Mapping[int, int] | None = None
) -> Dump:
    """Return the dump of threads that never run. ``holders`` has their indexes."""
    scenario = Scenario()
    for tid, (state, stack) in enumerate(threads, PID):
        on = OnFutex(64) if state is KernelState.MUTEX else None
        scenario.waits(1, state, *stack, tid=tid, on=on)
    known = tuple(Holder(PID + one, PID, PID + other) for one, other in (holders or {}).items())
    scenario.event(WaitHolders(1.0, known))
    return Dump.of_range(scenario.state, SampleFilter(0.0, 2.0))


def outermost(dump: Dump) -> list[tuple[str, int]]:
    return [(group.functions[-1].symbol, group.count) for group in dump.groups]


def test_equal_stacks_are_grouped_and_an_idle_pool_comes_last() -> None:
    dump = dump_of(POOL, POOL, *[locking("sell")] * 3)

    assert outermost(dump) == [("sell", 3), ("work", 2)]


def test_the_end_of_a_chain_comes_before_its_victims() -> None:
    dump = dump_of(locking("sell"), SLEEPER, holders={0: 1})

    assert outermost(dump) == [("beat", 1), ("sell", 1)]
    assert f"waits for a lock held by thread {PID + 1}\n" in dump.text()


def test_a_cycle_is_a_deadlock_and_its_victim_is_set_apart() -> None:
    dump = dump_of(*[locking("sell")] * 3, holders={0: 1, 1: 2, 2: 1})

    assert dump.headline == "Deadlock. None of 3 threads ran in 2 s."
    assert [(group.count, group.is_deadlocked) for group in dump.groups] == [(2, True), (1, False)]


def test_without_a_cycle_the_headline_says_only_what_was_seen() -> None:
    assert dump_of(locking("sell"), POOL).headline == "None of 2 threads ran in 2 s."


LAYERED = (
    stdlib("Thread.run", "threading.py"),
    app("fetch"),
    package("get", "requests/api.py"),
    stdlib("HTTPResponse.begin", "http/client.py"),
    stdlib("SocketIO.readinto", "socket.py"),
)


def test_the_text_has_of_the_standard_library_only_the_call_that_waits() -> None:
    rows = dump_of((KernelState.PEER, LAYERED)).text().splitlines()[3:]

    assert [row.split()[0] for row in rows] == ["HTTPResponse.begin", "get", "fetch"]


def test_an_idle_event_loop_is_shown_by_its_blocking_call() -> None:
    loop = make_frame("main", "shop"), make_frame("uv_run", "libuv.so.1")
    stack = *loop, make_frame("epoll_wait", "libc.so.6")

    assert "epoll_wait" in dump_of((KernelState.EVENTS, stack)).text()


def test_an_idle_thread_of_the_runtime_takes_three_rows() -> None:
    names = "Thread.run", "Pool.work", "Pool.take", "Queue.get", "Condition.wait"
    stack = [stdlib(name, "threading.py") for name in names]
    rows = dump_of((KernelState.FUTEX, stack)).text().splitlines()[3:]

    assert [row.split()[0] for row in rows] == ["Condition.wait", "Queue.get", "Pool.take"]


def test_json_follows_its_schema_and_has_every_frame_and_holder() -> None:
    dump = dump_of((KernelState.MUTEX, LAYERED), SLEEPER, holders={0: 1})

    waiter = parse_valid(DUMP, json.dumps(dump.document(["A note."])))["groups"][1]

    assert len(waiter["stack"]) == len(LAYERED)
    assert waiter["members"][0]["holder_tid"] == PID + 1


@pytest.mark.live
def test_the_text_is_printable_and_bounded() -> None:
    hostile = [app(f"\x1b[2J{depth}{'x' * 500}") for depth in range(100)]
    others = [(KernelState.FUTEX, (app(f"work{n}"), POOL[1][1])) for n in range(150)]

    lines = dump_of((KernelState.MUTEX, hostile), *others).text().split("\n")

    assert all(line.isprintable() and len(line) < 200 for line in lines)
    assert "    ... 61 more" in lines
    assert lines[-1] == "... and 51 more stacks; see kvtop dump --json."


def test_an_incomplete_stack_says_so() -> None:
    text = dump_of((KernelState.MUTEX, (TRUNCATED_FRAME, app("sell")))).text()

    assert text.endswith("(incomplete: the outer calls could not be read)")
