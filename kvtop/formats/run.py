"""Reads a kvtop recording as a profile, for ``kvtop flame`` and for comparisons.

A recording has two sets of samples: perf's, which may lack the names of Python functions, and the
runtime sampler's, which have nothing else. By default, the runtime's stacks replace perf's wherever
managed code ran. If the user selects an event, only that event's samples are used.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from math import inf, nextafter

from kvtop.analysis.merge_stacks import merged_stacks
from kvtop.events import ON_CPU, TASKS, WALL_CLOCK, StackSample
from kvtop.formats.model import Profile, ProfileError, ReadOptions, Thread
from kvtop.formats.perf.samples import other_events_note, unit_of_event, unknown_event_error
from kvtop.formats.svg.write import SvgMeta
from kvtop.profile.ring import ALL_SAMPLES, Origin, SampleFilter, Weight
from kvtop.profile.scope import is_clock_event, shown_event
from kvtop.recording.meta import RecordingError
from kvtop.recording.reader import Recording
from kvtop.state.run_state import RunState


def read_run(path: str, options: ReadOptions) -> Profile:
    """Read a recording. Raises ProfileError if it is invalid or lacks the requested event."""
    try:
        recording = Recording.open(path, options.max_stack_bytes)
        state = recording.load_state()
    except RecordingError as error:
        raise ProfileError(str(error)) from error
    selection = _time_filter(recording, options)
    event = _select_event(state, options.event)
    counts_by_origin, runtime_events = _stack_counts(state, event, selection, options)

    is_from_perf = event in state.ring.events
    ring = state.ring if is_from_perf else state.runtime_samples
    times = ring.times(selection)
    total_period = sum(ring.stack_counts(selection, "period").values())
    seconds = state.sampled_seconds(selection.start or -inf, selection.end or inf)
    pipeline = state.pipeline if is_from_perf else None
    meta = SvgMeta(
        title=recording.meta.run.title,
        command=shlex.join(recording.meta.command),
        host=recording.meta.host,
        kernel=recording.meta.kernel,
        event=event,
        frequency="" if pipeline is None else pipeline.rate_text,
        window=f"{seconds:.3g} s" if seconds else "",
        version=recording.meta.kvtop,
        unit=unit_of_event(event, options.weight_by_period),
    )
    profile = Profile(
        state.table,
        meta,
        {_thread(state, origin): counts for origin, counts in counts_by_origin.items()},
        notes=[*_event_notes(state, event, runtime_events), *recording.notes],
        start=state.wall_time(times[0]) if times else 0.0,
        duration=seconds,
        period=total_period / len(times) if times else 0.0,
        recording=recording,
        state=state,
    )
    periods_are_time = is_clock_event(event) or event in (ON_CPU, WALL_CLOCK)
    if periods_are_time:
        _add_other_measure(profile, state, selection, options)
    return profile


def _add_other_measure(
    profile: Profile, state: RunState, selection: SampleFilter, options: ReadOptions
) -> None:
    """Add the time to a profile of samples, or the samples to a profile of time."""
    other_options = replace(options, weight_by_period=not options.weight_by_period)
    by_origin, _ = _stack_counts(state, profile.meta.event, selection, other_options)
    by_thread = {_thread(state, origin): counts for origin, counts in by_origin.items()}
    if options.weight_by_period:
        profile.samples_by_thread = by_thread
    else:
        profile.nanoseconds_by_thread = by_thread


def recorded_samples(profile: Profile, options: ReadOptions) -> list[StackSample]:
    """Return perf's samples of all events in the selected time range of a recording."""
    assert profile.state is not None and profile.recording is not None
    ring = profile.state.ring
    selection = replace(_time_filter(profile.recording, options), events=frozenset(ring.events))
    return [sample for sample, _, _ in ring.iter_samples(selection)]


def _time_filter(recording: Recording, options: ReadOptions) -> SampleFilter:
    if not options.has_range:
        return ALL_SAMPLES
    # As in kvtop replay, time 0 is the first event of any kind, not the first sample.
    origin, _ = recording.span
    return SampleFilter(origin + options.start, nextafter(origin + options.end, -inf))


def _all_events(state: RunState) -> list[str]:
    return [*state.ring.events, *state.runtime_samples.events]


def _select_event(state: RunState, wanted: str | None) -> str:
    if wanted is None:
        return shown_event(state.ring) or shown_event(state.runtime_samples)
    for event in _all_events(state):
        if wanted in (event, event.partition(":")[0]):
            return event
    raise unknown_event_error(wanted, _all_events(state))


def _stack_counts(
    state: RunState, event: str, selection: SampleFilter, options: ReadOptions
) -> tuple[dict[Origin, dict[int, int]], Sequence[str]]:
    """Return an event's stack counts, and the runtime events whose stacks replaced perf's."""
    runtime = state.runtime_samples
    weight: Weight = "period" if options.weight_by_period else "samples"
    only_this_event = replace(selection, events=frozenset((event,)))
    if event not in state.ring.events:
        if options.weight_by_period:
            return runtime.stack_counts_by_origin(only_this_event, weight), ()
        return runtime.time_weighted_counts(only_this_event), ()
    if options.event is not None:
        return state.ring.stack_counts_by_origin(only_this_event, weight), ()
    merged = merged_stacks(state.ring, runtime, selection, weight)
    return merged.threads, runtime.events if merged.replaced else ()


def _event_notes(state: RunState, event: str, runtime_events: Sequence[str]) -> list[str]:
    notes = []
    not_offered = {event, WALL_CLOCK, TASKS, *runtime_events}
    if others := [name for name in _all_events(state) if name not in not_offered]:
        notes.append(other_events_note(event, others))
    if runtime_events:
        notes.append(
            f"functions are from the runtime's stacks; --event {event} has C and the kernel"
        )
    return notes


def _thread(state: RunState, origin: Origin) -> Thread:
    has_default_label = origin.label == state.info.name_process(origin.comm, origin.pid)
    return Thread(origin.comm, origin.pid, origin.tid, "" if has_default_label else origin.label)
