"""Translation of a remote host's events to the local clock and to unique PIDs."""

from __future__ import annotations

import dataclasses
from typing import Any, get_type_hints

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.analysis.requests.attribution import Attributor
from kvtop.events import (
    ClientRequest,
    Event,
    Hop,
    InboundActivity,
    KernelState,
    LeaderBatch,
    NamedThread,
    ObservedExchange,
    ProcessActivity,
    RequestObservations,
    RequestTrace,
    StackSample,
    Stall,
    StallCause,
    Step,
    TimedRequest,
    Timestamp,
    pid_on_host,
)
from kvtop.recording.reader import times_of
from kvtop.remote.translation import shift_timestamps, with_unique_ids
from tests.factories.observed import Calling, Doing, observed
from tests.factories.recordings import EVENT_CLASSES, strategy, table_of

OFFSET = 1024.0
TABLE = table_of()
TIMESTAMPS = Timestamp, Timestamp | None


def test_the_clock_offset_is_not_added_to_the_number_of_served_clients() -> None:
    inbound = InboundActivity(slow_clients=5, slow_clients_served=3)
    activity = ProcessActivity(10.0, 1.0, "shop", 7, inbound=inbound)

    shifted = shift_timestamps(activity, OFFSET)

    assert shifted == dataclasses.replace(activity, time=10.0 + OFFSET)


def request_trace(start: float) -> RequestTrace:
    return RequestTrace(
        start + 9,
        "node0",
        requests=(ClientRequest(start, start + 8, True, 4000, 1, sent_at=start + 1),),
        batches=(LeaderBatch(start + 2, start + 3, start + 4, "node1", True, ((4000, 1, 1),)),),
        stalls=(Stall(StallCause.GC, start + 2, start + 3, on_event_loop=True),),
        timed=(TimedRequest("GET", start, start + 8, (Step("sql", start, start + 5),)),),
    )


def test_timestamps_nested_in_a_request_trace_are_shifted() -> None:
    assert shift_timestamps(request_trace(10.0), OFFSET) == request_trace(10.0 + OFFSET)


def test_the_requests_of_another_host_are_explained_as_on_that_host() -> None:
    query = Calling(Hop("postgres", 88, "SELECT ?"), Doing(KernelState.DISK, 0.25))
    report = observed("GET /", [Doing(KernelState.RUNNING, 0.5), query], began=10.0)

    translated = with_unique_ids(shift_timestamps(report, OFFSET), 1, "db1")

    assert isinstance(translated, RequestObservations)
    [request] = Attributor(translated).requests()
    assert [(stage.name, stage.process, stage.began - OFFSET) for stage in request.stages] == [
        ("on CPU", "shop", 10.0),
        ("waiting for the disk: SELECT ?", "postgres", 10.5),
    ]


def leaves(value: Any, declared_type: object = None) -> list[tuple[object, Any]]:
    """Return the declared type and the value of every scalar in an event."""
    if dataclasses.is_dataclass(value) or hasattr(value, "_fields"):
        hints = get_type_hints(type(value), include_extras=True)
        return [leaf for name, hint in hints.items() for leaf in leaves(getattr(value, name), hint)]
    if isinstance(value, tuple):
        return [leaf for item in value for leaf in leaves(item)]
    return [(declared_type, value)]


@pytest.mark.parametrize("event_class", EVENT_CLASSES)
@settings(max_examples=settings().max_examples // 5)
@given(st.data())
def test_every_event_has_its_timestamps_shifted_and_nothing_else(
    event_class: type[Event], data: st.DataObject
) -> None:
    event = data.draw(strategy(event_class, TABLE))

    shifted = shift_timestamps(event, OFFSET)

    assert times_of(shifted) == tuple(time + OFFSET for time in times_of(event))
    assert leaves(shifted) == [
        (hint, value + OFFSET if hint in TIMESTAMPS and value is not None else value)
        for hint, value in leaves(event)
    ]


def pids_in(value: Any) -> list[int]:
    """Find PIDs by field name, so that a field that lacks the `ProcessId` type is noticed."""
    if isinstance(value, StackSample):
        return [value.pid, value.tid]
    if isinstance(value, ObservedExchange):
        return [value.pid, value.first_thread, value.last_thread]
    if isinstance(value, NamedThread):
        return [value.tid]
    if isinstance(value, tuple):
        return [pid for item in value for pid in pids_in(item)]
    pids = []
    for field in dataclasses.fields(value) if dataclasses.is_dataclass(value) else ():
        member = getattr(value, field.name)
        if field.name in ("pid", "tid", "parent", "thread"):
            pids.append(member or 0)
        else:
            pids += pids_in(member)
    return pids


@pytest.mark.parametrize("event_class", EVENT_CLASSES)
@settings(max_examples=settings().max_examples // 10)
@given(st.data())
def test_every_pid_becomes_unique_to_its_host(
    event_class: type[Event], data: st.DataObject
) -> None:
    event = data.draw(strategy(event_class, TABLE))

    first = pids_in(with_unique_ids(event, 1, "db1"))
    second = pids_in(with_unique_ids(event, 2, "db2"))

    assert all(pid != other for pid, other in zip(first, second, strict=True) if pid)
    assert list(map(pid_on_host, first)) == list(map(pid_on_host, second))
