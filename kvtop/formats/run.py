"""Reads a recording of kvtop as a profile, for ``kvtop flame`` and comparisons.

A recording has two rings of samples: perf's, in which Python's functions may have no names, and
the runtime's, which has only these. Usually the latter replace perf's where Python ran; if the
user chose an event, the samples are those of the ring that has it.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from math import inf, nextafter

from kvtop.analysis.merge_stacks import merged_stacks
from kvtop.events import TASKS, WALL_CLOCK, StackSample
from kvtop.formats.model import Profile, ProfileError, ReadOptions, Thread
from kvtop.formats.perf.samples import no_event, unit_of_event
from kvtop.formats.svg.write import SvgMeta
from kvtop.profile.ring import ALL_SAMPLES, Origin, SampleFilter, Weight
from kvtop.profile.scope import shown_event
from kvtop.recording.meta import RecordingError
from kvtop.recording.reader import Recording
from kvtop.state.run_state import RunState
from kvtop.util.sanitize import safe_text


def read_run(path: str, options: ReadOptions) -> Profile:
    try:
        recording = Recording.open(path, options.max_stack_bytes)
        state = recording.load_state()
    except RecordingError as error:
        raise ProfileError(str(error)) from error
    ring, spied, meta = state.ring, state.runtime_samples, recording.meta
    weight: Weight = "period" if options.weight_by_period else "samples"
    chosen = _time_range(recording, options)
    events = [*ring.events, *spied.events]
    event = _chosen_event(options.event, events) or shown_event(ring) or shown_event(spied)
    source = ring if event in ring.events else spied
    if source is spied and weight == "samples":
        folds, replaced = spied.time_weighted_counts(replace(chosen, events=frozenset((event,)))), 0
    elif source is spied or options.event is not None:
        folds, replaced = (
            source.stack_counts_by_origin(replace(chosen, events=frozenset((event,))), weight),
            0,
        )
    else:
        named = merged_stacks(ring, spied, chosen, weight)
        folds, replaced = named.threads, named.replaced
    notes = _notes(event, events, spied.events if replaced else ())
    times = source.times(chosen)
    seconds = state.sampled_seconds(chosen.start or -inf, chosen.end or inf)
    period = sum(source.stack_counts(chosen, "period").values()) / len(times) if times else 0.0
    stats = state.pipeline if source is ring else None
    return Profile(
        state.table,
        SvgMeta(
            title=meta.run.title,
            command=shlex.join(meta.command),
            host=meta.host,
            kernel=meta.kernel,
            event=event,
            frequency=stats.rate_text if stats is not None else "",
            window=f"{seconds:.3g} s" if seconds else "",
            version=meta.kvtop,
            unit=unit_of_event(event, options.weight_by_period),
        ),
        {_thread(state, origin): counts for origin, counts in folds.items()},
        [*notes, *recording.notes],
        start=state.wall_time(times[0]) if times else 0.0,
        duration=seconds,
        period=period,
        recording=recording,
        state=state,
    )


def _notes(event: str, events: list[str], spied_events: Sequence[str]) -> list[str]:
    """``spied_events`` are the runtime sampler's, if it named the functions."""
    notes = []
    shown = {event, WALL_CLOCK, TASKS, *spied_events}
    if others := safe_text(", ".join(name for name in events if name not in shown), 400):
        notes.append(f"only the event {event} is shown; --event chooses another ({others})")
    if spied_events:
        notes.append(
            f"functions are from the runtime's stacks; --event {event} has C and the kernel"
        )
    return notes


def _time_range(recording: Recording, options: ReadOptions) -> SampleFilter:
    if not options.has_range:
        return ALL_SAMPLES
    # The range counts from the first event of any kind, as in kvtop replay.
    begin = recording.span[0]
    return SampleFilter(begin + options.start, nextafter(begin + options.end, -inf))


def recorded_samples(profile: Profile, options: ReadOptions) -> list[StackSample]:
    assert profile.state is not None and profile.recording is not None
    ring = profile.state.ring
    chosen = replace(_time_range(profile.recording, options), events=frozenset(ring.events))
    return [sample for sample, _, _ in ring.iter_samples(chosen)]


def _chosen_event(wanted: str | None, events: list[str]) -> str:
    if wanted is None:
        return ""
    for event in events:
        if wanted in (event, event.partition(":")[0]):
            return event
    raise no_event(wanted, events)


def _thread(state: RunState, origin: Origin) -> Thread:
    has_own_label = origin.label != state.info.name_process(origin.comm, origin.pid)
    return Thread(origin.comm, origin.pid, origin.tid, origin.label if has_own_label else "")
