"""Recordings in format 1, from before events were renamed and regrouped, stay readable."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any

import pytest

from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.diagnosis.rules.network import FixedConcurrency
from kvtop.events import (
    ON_CPU,
    WALL_CLOCK,
    ProcessActivity,
    RuntimeSampleBatch,
    StallKind,
    StepState,
    ThreadState,
)
from kvtop.profile.scope import WHOLE_RUN
from kvtop.recording.aliases import RETIRED_EVENTS, aliases_for
from kvtop.recording.codec import Decoder
from kvtop.recording.reader import Recording
from kvtop.recording.writer import schema

# corpus/cases/planted/stock_check.py, as the last kvtop with format 1.2 wrote it.
FORMAT_1 = Path(__file__).parents[1] / "fixtures" / "format1" / "stock_check.kvtop"
HEADER, *LINES = map(json.loads, gzip.decompress(FORMAT_1.read_bytes()).splitlines())
STORED_SCHEMA: dict[str, list[str]] = HEADER["schema"]


def test_format_1_replays_to_the_diagnosis_that_its_own_version_gave() -> None:
    state = Recording.open(FORMAT_1).load_state()

    (finding,) = Diagnoser(state, is_final=True).diagnosis(WHOLE_RUN).findings

    assert isinstance(finding.evidence, FixedConcurrency)
    assert finding.function is not None
    assert (finding.function.symbol, finding.function.line) == ("in_stock", 13)


def test_no_event_of_format_1_is_skipped() -> None:
    recording = Recording.open(FORMAT_1)

    recording.load_state()

    assert recording.meta.version == (1, 2)
    assert recording.notes == []


def test_flat_fields_of_format_1_move_into_their_groups() -> None:
    events = Recording.open(FORMAT_1).events()
    *_, activity = (event for event in events if isinstance(event, ProcessActivity))
    *_, line = (line for line in LINES if line[0] == "ProcessActivity")
    stored: dict[str, Any] = dict(zip(STORED_SCHEMA["ProcessActivity"], line[1:], strict=True))

    assert activity.memory.rss == stored["rss"] > 0
    assert activity.io.max_open_files == stored["most_files"] > 0
    assert activity.outbound.packets_sent == stored["questions"] > 0
    assert activity.outbound.bytes_received == stored["fetched"] > 0


def test_py_spy_samples_of_format_1_become_runtime_samples() -> None:
    events = Recording.open(FORMAT_1).events()
    batches = [event for event in events if isinstance(event, RuntimeSampleBatch)]

    assert {sample.event for batch in batches for sample in batch.samples} == {ON_CPU, WALL_CLOCK}


def current_field_paths(class_name: str) -> set[str]:
    """Return the fields of a class, with those of an activity's groups as "group.field"."""
    paths = set(schema()[class_name])
    if class_name == "ProcessActivity":
        empty = ProcessActivity(0.0, 1.0, "", 0)
        for group in schema()[class_name]:
            members = schema().get(type(getattr(empty, group)).__name__, [])
            paths |= {f"{group}.{member}" for member in members}
    return paths


@pytest.mark.parametrize("stored_class", sorted(STORED_SCHEMA.keys() - RETIRED_EVENTS))
def test_every_field_of_format_1_maps_to_a_distinct_current_field(stored_class: str) -> None:
    """Unknown fields are ignored, so a rename without an alias would silently lose data."""
    aliases = aliases_for(1)
    class_name = aliases.class_name(stored_class)

    paths = [aliases.field_name(class_name, name) for name in STORED_SCHEMA[stored_class]]

    # kvtop.recording.upgrade reads the polls. A route's histogram has replaced the usual duration.
    unmapped = {"ThreadActivity": {"wait_channels"}, "TimedRequest": {"usual"}}
    assert set(paths) - unmapped.get(stored_class, set()) <= current_field_paths(class_name)
    assert len(set(paths)) == len(paths)


def test_steps_and_stalls_that_were_stored_by_name_get_their_thread_state() -> None:
    assert Decoder().value(StepState, "not being worked on") is ThreadState.IDLE
    assert Decoder().value(StallKind, "no CPU") is ThreadState.RUNNABLE
