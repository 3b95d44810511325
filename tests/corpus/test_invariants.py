"""What must hold for the timeline and the findings of every recording in the corpus."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from keyword import iskeyword
from math import inf
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from corpus.case import read_cases
from kvtop.analysis.outline.tree import MIN_SHARE_OF_PART
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.slices import seconds_by, total_seconds
from kvtop.diagnosis.kinds import new_diagnosis_updater
from kvtop.diagnosis.model import Finding, OutlineRow
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    Event,
    FunctionSource,
    KernelState,
    OnFutex,
    Precision,
    ProcessActivity,
    SourceExcerpt,
    ThreadActivity,
    ThreadInterval,
    ThreadObservations,
    ThreadState,
)
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.model.state.run_state import RunState

pytestmark = pytest.mark.live

CASES = read_cases()
IDLE_TIDS = range(4_000_000, 4_000_040)
CLOCK_TICKS_SECONDS = 0.02
"""The kernel rounds a process's user time and its system time to 10 ms."""


class Run(NamedTuple):
    recording: Recording
    events: list[Event]
    state: RunState
    findings: list[Finding]


def state_of(recording: Recording, events: Iterable[Event]) -> RunState:
    state = recording.empty_state()
    for event in events:
        state.apply(event)
    return state


def findings_of(state: RunState) -> list[Finding]:
    diagnosis = new_diagnosis_updater(state, is_final=True).diagnosis(WHOLE_RUN)
    assert diagnosis.shown, diagnosis.pending
    return [*diagnosis.findings, *filter(None, [diagnosis.summary])]


def verdict_of(findings: Iterable[Finding]) -> list[object]:
    return [
        (finding.rule_id, finding.function and (finding.function.symbol, finding.function.line))
        for finding in findings
    ]


@pytest.fixture(
    scope="module",
    params=[pytest.param(name, id=f"{case.group}/{name}") for name, case in CASES.items()],
)
def run(request: pytest.FixtureRequest) -> Run:
    recording = Recording.open(CASES[request.param].recording)
    state, events = recording.empty_state(), []
    for event in recording.events():
        state.apply(event)
        events.append(event)
    return Run(recording, events, state, findings_of(state))


def test_the_states_of_a_thread_add_up_to_its_lifetime(run: Run) -> None:
    timeline = timeline_of(run.state)
    threads = timeline.threads()
    slices = timeline.slices(SampleFilter(tids=frozenset(thread.tid for thread in threads)))
    sliced = seconds_by(slices, lambda piece: piece.tid)

    for thread in threads:
        seconds = max(0.0, run.state.threads.processes[thread.pid].end_of(thread) - thread.start)
        lifetime = pytest.approx(seconds, rel=0.01, abs=0.001)
        assert (
            sum(interval.seconds for interval in timeline.intervals(thread.tid, -inf, inf))
            == lifetime
        )
        assert sliced.get(thread.tid, 0.0) == lifetime


def kernel_counts(state: RunState) -> Iterator[tuple[SampleFilter, float]]:
    """Yield CPU seconds with what they cover: all of a command, or each process's polled time."""
    if (ended := state.command_exit) is not None:
        yield SampleFilter(), ended.user_seconds + ended.system_seconds
        return
    for pid, readings in state.activity.processes.items():
        counted = sum(reading.cpu.user_seconds + reading.cpu.system_seconds for reading in readings)
        span = readings[0].time - readings[0].interval, readings[-1].time
        yield SampleFilter(*span, pids=frozenset([pid])), counted


def test_cpu_time_is_within_five_percent_of_the_kernels_count(run: Run) -> None:
    for covered, counted in kernel_counts(run.state):
        slices = timeline_of(run.state).slices(covered)

        on_cpu = total_seconds(piece for piece in slices if piece.state is ThreadState.ON_CPU)
        assert on_cpu == pytest.approx(counted, rel=0.05, abs=CLOCK_TICKS_SECONDS)


def renamed(event: Event) -> Event:
    """Replace every name in recorded source text, even those of methods."""

    def rename(line: str) -> str:
        return re.sub(r"[A-Za-z_]\w*", lambda name: name[0] if iskeyword(name[0]) else "x", line)

    if isinstance(event, FunctionSource):
        return replace(event, lines=tuple(map(rename, event.lines)))
    if isinstance(event, SourceExcerpt):
        return replace(event, lines=tuple((number, rename(line)) for number, line in event.lines))
    return event


@pytest.mark.slow
def test_the_verdict_does_not_depend_on_names_in_the_source(run: Run) -> None:
    findings = findings_of(state_of(run.recording, map(renamed, run.events)))

    assert verdict_of(findings) == verdict_of(run.findings)


def with_idle_threads(run: Run) -> Iterator[Event]:
    pid = next(iter(run.state.activity.processes), 0)
    counters = tuple(ThreadActivity(tid, "pool", 0.0, 0.0, 0) for tid in IDLE_TIDS)
    for event in run.events:
        if isinstance(event, ProcessActivity) and event.pid == pid:
            times = event.time - event.interval, event.time, event.interval
            wait = KernelState.FUTEX, Precision.SAMPLED, OnFutex(64)
            yield ThreadObservations(
                event.time, tuple(ThreadInterval(pid, tid, *times, *wait) for tid in IDLE_TIDS)
            )
            event = replace(
                event,
                threads=event.threads + counters,
                thread_count=event.thread_count + len(counters),
            )
        yield event


@pytest.mark.slow
def test_the_verdict_does_not_change_with_forty_idle_threads(run: Run) -> None:
    findings = findings_of(state_of(run.recording, with_idle_threads(run)))

    assert verdict_of(findings) == verdict_of(run.findings)


def shares_below(rows: Sequence[OutlineRow], depth: int) -> float:
    """Return the sum of the rows at a depth, up to the first row that is not as deep."""
    inside = takewhile(lambda row: row.depth >= depth, rows)
    return sum(row.share for row in inside if row.depth == depth)


def test_an_outline_has_at_most_eight_rows_and_adds_up(run: Run) -> None:
    for rows in filter(None, (finding.outline for finding in run.findings)):
        assert len(rows) <= 8
        if all(row.is_measurement for row in rows):
            continue  # They are no parts of a whole.
        for index, row in enumerate(rows):
            assert shares_below(rows[index + 1 :], row.depth + 1) <= row.share + 1e-9
        has_total = rows[0].share == 1 and rows[0].function is None and len(rows) > 1
        parts = shares_below(rows[1:], 1) if has_total else shares_below(rows, 0)
        assert 1 - MIN_SHARE_OF_PART < parts <= 1 + 1e-9  # A smaller rest has no row.


def test_no_sentence_begins_with_a_pronoun(run: Run) -> None:
    for finding in run.findings:
        # A node's own error message is quoted as it was recorded.
        detail = re.sub(r"writes are paused: .*?\. They resume", "", finding.detail)
        for text in (finding.headline, detail):
            assert not re.search(r"(^|\. )(They|It)\b", text)
