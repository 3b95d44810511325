"""The sample ring, checked against a plain list of samples."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.events import Role, StackSample
from kvtop.model.profile.model import Split
from kvtop.model.profile.ring import ALL_SAMPLES, Origin, SampleFilter, SampleRing
from kvtop.model.profile.stacks import StackTable
from tests.profiles import grouped

Entry = tuple[StackSample, str, Role]
Row = tuple[float, int, int, str, int, int, Role]


def sample_rows() -> st.SearchStrategy[list[Row]]:
    """Generate rows of (time, PID, TID, event, period, stack number, role)."""
    return st.lists(
        st.tuples(
            st.floats(0, 30).map(lambda time: round(time, 1)),
            st.sampled_from([10, 20]),
            st.sampled_from([10, 11, 20]),
            st.sampled_from(["cpu-clock", "sched:sched_switch"]),
            st.integers(1, 9),
            st.integers(0, 3),
            st.sampled_from([Role.LEADER, Role.FOLLOWER]),
        ),
        max_size=60,
    )


def fill(ring: SampleRing, rows: list[Row]) -> list[Entry]:
    """Append all rows. Return the samples in time order, as an unbounded ring would hold them."""
    table = ring.table
    stacks = [table.stack_id([table.frame_id(f"f{n}", "")]) for n in range(4)]
    entries = []
    for time, pid, tid, event, period, stack, role in rows:
        sample = StackSample(time, pid, tid, f"c{tid}", event, period, stacks[stack])
        ring.append(sample, f"node{pid}", role)
        entries.append((sample, f"node{pid}", role))
    return sorted(entries, key=lambda entry: entry[0].time)


FILTERS = [
    ALL_SAMPLES,
    SampleFilter(start=5.0, end=20.0),
    SampleFilter(labels=frozenset({"node10"})),
    SampleFilter(roles=frozenset({Role.LEADER})),
    SampleFilter(pids=frozenset({20})),
    SampleFilter(tids=frozenset({11})),
    SampleFilter(events=frozenset({"cpu-clock"})),
    SampleFilter(start=3.0, roles=frozenset({Role.LEADER})),
]


def passes(filter: SampleFilter, entry: Entry) -> bool:
    sample, label, role = entry
    return (
        (filter.start is None or sample.time >= filter.start)
        and (filter.end is None or sample.time <= filter.end)
        and (filter.labels is None or label in filter.labels)
        and (filter.roles is None or role in filter.roles)
        and (filter.pids is None or sample.pid in filter.pids)
        and (filter.tids is None or sample.tid in filter.tids)
        and (filter.events is None or sample.event in filter.events)
    )


@pytest.mark.parametrize("filter", FILTERS)
@given(rows=sample_rows())
def test_every_query_agrees_with_a_plain_list(filter: SampleFilter, rows: list[Row]) -> None:
    ring = SampleRing(StackTable(), seconds=100)
    expected = [entry for entry in fill(ring, rows) if passes(filter, entry)]
    assert ring.stack_counts(filter) == dict(Counter(sample.stack for sample, _, _ in expected))
    periods: Counter[int] = Counter()
    for sample, _, _ in expected:
        periods[sample.stack] += sample.period
    assert ring.stack_counts(filter, "period") == dict(periods)
    assert list(ring.times(filter)) == [sample.time for sample, _, _ in expected]
    assert Counter(ring.iter_samples(filter)) == Counter(expected)
    by_role = grouped(ring, filter, Split.ROLE)
    assert {name: sum(counts.values()) for name, counts in by_role.items()} == dict(
        Counter(Split.ROLE.group_of(Origin(label=label, role=role)) for _, label, role in expected)
    )
    by_period = grouped(ring, filter, Split.COMMAND, "period")
    assert sum(sum(counts.values()) for counts in by_period.values()) == sum(periods.values())
    assert list(by_period) == sorted(by_period)


@given(rows=sample_rows(), limit=st.integers(1, 20), seconds=st.floats(0.5, 40))
def test_limits_hold_and_every_lost_sample_is_counted(
    rows: list[Row], limit: int, seconds: float
) -> None:
    ring = SampleRing(StackTable(), seconds, limit)
    table = ring.table
    stacks = [table.stack_id([table.frame_id(f"f{n}", "")]) for n in range(4)]
    for time, pid, tid, event, period, stack, role in rows:
        sample = StackSample(time, pid, tid, "c", event, period, stacks[stack])
        ring.append(sample, "n", role)
        assert len(ring) <= limit
        times = list(ring.times())
        assert times == sorted(times)
        assert times[-1] - times[0] <= seconds
        assert (ring.first_time, ring.last_time) == (times[0], times[-1])
    assert set(ring.origins) == {
        (sample.pid, sample.tid, sample.comm, sample.event, label, role)
        for sample, label, role in ring.iter_samples()
    }
    all_times = [row[0] for row in rows]
    if rows and max(all_times) - min(all_times) <= seconds:
        assert len(ring) + ring.dropped == len(rows)
    later = StackSample(1e6, 1, 1, "c", "cpu-clock", 1, table.stack_id([]))
    ring.append(later, "n", Role.OTHER)
    assert len(ring) == len(ring.origins) == 1 and ring.first_time == 1e6
    table.compact()
    table.compact()
    assert len(table) == 1  # All other stacks were released.


def make_sample(time: float, stack: int, comm: str = "c") -> StackSample:
    return StackSample(time, 1, 1, comm, "cpu-clock", 1, stack)


def test_a_late_sample_is_sorted_in_unless_it_is_too_old() -> None:
    table = StackTable()
    ring = SampleRing(table, seconds=10)
    stack = table.stack_id([table.frame_id("f", "")])
    for time in (100.0, 101.0, 100.5, 89.0):
        ring.append(make_sample(time, stack), "n", Role.OTHER)
    assert list(ring.times()) == [100.0, 100.5, 101.0]
    assert ring.dropped == 1


def test_a_sample_with_an_unknown_stack_is_dropped_and_counted() -> None:
    ring = SampleRing(StackTable())
    ring.append(make_sample(1.0, 12345), "n", Role.OTHER)
    assert (len(ring), ring.dropped) == (0, 1)


@pytest.mark.live
def test_memory_stays_bounded_over_a_long_run() -> None:
    table = StackTable()
    ring = SampleRing(table, seconds=1.0, max_samples=1000)
    for n in range(20_000):
        stack = table.stack_id([table.frame_id(f"f{n}", "")])
        ring.append(make_sample(n * 0.01, stack, comm=f"short-lived-{n}"), "n", Role.OTHER)
    assert len(ring) <= 102
    assert len(ring.origins) <= 102
    assert len(ring._times) <= 2 * 1000
    assert len(table) < 20_000
