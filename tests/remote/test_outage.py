"""How an outage is described, and how sample counts continue across it."""

from __future__ import annotations

import time

from hypothesis import given
from hypothesis import strategies as st

from kvtop.events import Marker, MarkerKind, PipelineStats, StackIssue, StackIssueKind
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.remote.host import Outage
from kvtop.remote.merging import add_earlier_stream
from kvtop.state.run_state import RunInfo, RunState

ISSUE_LISTS = st.lists(
    st.builds(
        StackIssue,
        kind=st.sampled_from(StackIssueKind),
        object=st.sampled_from("abc"),
        samples=st.integers(1, 99),
        cause=st.just("cause"),
        hint=st.just("hint"),
    ),
    max_size=4,
    unique_by=lambda issue: (issue.kind, issue.object),
).map(tuple)


def stats(at: float, samples: int, issues: tuple[StackIssue, ...] = ()) -> PipelineStats:
    return PipelineStats(
        at,
        samples,
        lost=1,
        truncated=2,
        unsymbolized=3,
        delay=None,
        event="cycles",
        frequency=99,
        call_graph="fp",
        stack_issues=issues,
        copied_bytes=10,
        throttled=4,
    )


def test_the_counts_of_an_earlier_stream_are_added() -> None:
    total = add_earlier_stream(stats(1, 50), stats(9, 7))

    assert (total.time, total.samples) == (9, 57)
    assert (total.lost, total.truncated, total.unsymbolized) == (2, 4, 6)
    assert (total.copied_bytes, total.throttled) == (20, 8)


def test_the_first_stream_is_unchanged() -> None:
    assert add_earlier_stream(None, stats(9, 7)) == stats(9, 7)


@given(ISSUE_LISTS, ISSUE_LISTS)
def test_stack_issues_of_two_streams_are_merged_by_kind_and_object(
    earlier: tuple[StackIssue, ...], current: tuple[StackIssue, ...]
) -> None:
    merged = add_earlier_stream(stats(1, 50, earlier), stats(9, 7, current)).stack_issues

    expected_samples = sum(issue.samples for issue in (*earlier, *current))
    assert sum(issue.samples for issue in merged) == expected_samples
    assert len({(issue.kind, issue.object) for issue in merged}) == len(merged)


def test_an_outage_states_its_start_the_next_step_and_its_reason() -> None:
    now = time.time()
    outage = Outage(5.0, now, "ssh to db1 ended: broken pipe.")
    time_of_day = time.strftime("%H:%M:%S", time.localtime(now))

    assert outage.describe(retry_delay=5.0) == (
        f"No connection since {time_of_day}; the data shown is stale. Retrying in 5 s. "
        "ssh to db1 ended: broken pipe."
    )
    assert "Start kvtop again." in outage.describe(retry_delay=None)


def test_no_sample_rate_is_computed_during_or_across_a_gap() -> None:
    state = RunState(RunInfo("", "", "", "", "off", 0.0, 0.0, False), SampleRing(StackTable()))
    state.apply(stats(1.0, 10))
    state.apply(stats(2.0, 30))
    assert state.sample_rate.last == 20

    state.apply(Marker(2.5, MarkerKind.GAP, "connection lost"))
    assert state.sample_rate.last is None
    state.apply(stats(60.0, 40))
    assert state.sample_rate.last is None
    state.apply(stats(61.0, 55))

    assert state.sample_rate.since(2.0) == [(2.0, 20), (2.5, None), (61.0, 15)]
