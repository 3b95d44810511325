"""Writes and reads the JSON of https://www.speedscope.app, with one profile per group."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from kvtop.formats.detect import MALFORMED_DATA_ERRORS, OTHER_JSON
from kvtop.formats.units import SAMPLES_UNIT, common_unit, integer_weights, split_unit
from kvtop.profile.frames import (
    Frame,
    frame_from_source,
    is_python_file,
    make_frame,
    strip_clone_suffix,
)
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import Groups
from kvtop.util.bounded import LimitError
from kvtop.util.sanitize import safe_text

SCHEMA = "https://www.speedscope.app/file-format-schema.json"
_UNITS = {
    "ns": "nanoseconds",
    "us": "microseconds",
    "ms": "milliseconds",
    "s": "seconds",
    "bytes": "bytes",
}


def write_speedscope(
    groups: Groups, table: StackTable, title: str, unit: str = "samples", exporter: str = "kvtop"
) -> str:
    """Write a profile as JSON text. The unit is shown if speedscope knows it."""
    thing, parts = split_unit(unit)
    index: dict[int, int] = {}
    frames: list[dict[str, str | int]] = []
    profiles = []
    for name, counts in groups.items():
        samples: list[tuple[list[int], float]] = []
        for stack, weight in counts.items():
            path = []
            for frame_id in table.frames(stack):
                if frame_id not in index:
                    index[frame_id] = len(frames)
                    frames.append(_frame(table.frame(frame_id)))
                path.append(index[frame_id])
            samples.append((path, weight if parts == 1 else weight / parts))
        # A fold has no order of time. Sorted, the time view looks like a flamegraph.
        samples.sort()
        profiles.append(
            {
                "type": "sampled",
                "name": safe_text(name or title),
                "unit": _UNITS.get(thing, "none"),
                "startValue": 0,
                "endValue": sum(weight for _, weight in samples),
                "samples": [path for path, _ in samples],
                "weights": [weight for _, weight in samples],
            }
        )
    return json.dumps(
        {
            "$schema": SCHEMA,
            "shared": {"frames": frames},
            "profiles": profiles,
            "name": safe_text(title),
            "activeProfileIndex": 0,
            "exporter": exporter,
        },
        separators=(",", ":"),
    )


def _frame(frame: Frame) -> dict[str, str | int]:
    row: dict[str, str | int] = {"name": safe_text(frame.symbol)}
    # speedscope shows one place per frame: the source file, or else the object.
    if place := frame.file or frame.object:
        row["file"] = safe_text(place)
    if frame.line:
        row["line"] = frame.line
    return row


class _Disorder(ValueError):
    """The events make no stacks, as some versions of dotnet-trace wrote them."""


def read_speedscope(
    text: str, table: StackTable
) -> tuple[dict[str, dict[int, int]], str, list[str]]:
    """Read folds by profile name, their unit ("samples" where the file says none), and notes.

    Reads "sampled" and "evented" profiles of any program. Profiles that count something else than
    the first one are left out, and a note says so. ValueError where the file is not speedscope's,
    or is damaged.
    """
    try:
        data = json.loads(text)
        frames = [table.intern(_read_frame(row)) for row in data["shared"]["frames"]]
        profiles: list[tuple[str, dict[int, float], str]] = []
        for number, profile in enumerate(data["profiles"], 1):
            name = safe_text(str(profile.get("name") or f"profile {number}"))
            counts: dict[int, float] = {}
            for path, weight in _stacks(profile):
                stack = table.stack_id([frames[index] for index in path])
                counts[stack] = counts.get(stack, 0) + weight
            profiles.append((name, counts, str(profile.get("unit", "none"))))
    except (_Disorder, LimitError):
        raise
    except MALFORMED_DATA_ERRORS as error:
        reason = "a damaged file of speedscope: export it again" if "shared" in text else OTHER_JSON
        raise ValueError(reason) from error
    return _add_up_profiles(profiles) if profiles else ({}, SAMPLES_UNIT, [])


def _add_up_profiles(
    profiles: list[tuple[str, dict[int, float], str]],
) -> tuple[dict[str, dict[int, int]], str, list[str]]:
    """Add up (name, fold, unit) by name in a common unit, without those that count other things."""
    whole: list[tuple[str, dict[int, int], str]] = []
    for name, counts, written_unit in profiles:
        whole_counts, unit = integer_weights({name: counts}, written_unit)
        whole.append((name, whole_counts[name], safe_text(unit, 80)))
    first_unit = whole[0][2]
    alike = [profile for profile in whole if common_unit([first_unit, profile[2]])]
    common, factors = common_unit({unit for _, _, unit in alike}) or (first_unit, {})
    groups: dict[str, dict[int, int]] = {}
    for name, fold, unit in alike:
        group = groups.setdefault(name, {})
        for stack, weight in fold.items():
            group[stack] = group.get(stack, 0) + weight * factors[unit]
    left_out = len(whole) - len(alike)
    notes = [f"{left_out:,} of its profiles are left out: they do not count {first_unit}"]
    return groups, common, notes if left_out else []


def _read_frame(row: dict[str, Any]) -> Frame:
    file = str(row.get("file") or "")
    if is_python_file(file):
        return frame_from_source(file, int(row.get("line") or 0), str(row["name"]))
    return make_frame(strip_clone_suffix(str(row["name"])), file)


def _stacks(profile: dict[str, Any]) -> Iterator[tuple[list[int], float]]:
    if profile["type"] == "sampled":
        yield from zip(profile["samples"], profile["weights"], strict=True)
        return
    open_frames: list[int] = []
    last = profile["startValue"]
    for event in profile["events"]:
        # Rounded times may go back a little.
        if event["at"] > last:
            yield open_frames, event["at"] - last
            last = event["at"]
        if event["type"] == "O":
            open_frames.append(event["frame"])
        elif open_frames.pop() != event["frame"]:
            raise _Disorder("speedscope events that close frames in another order than they open")
    if (end := profile.get("endValue", last)) > last:
        yield open_frames, end - last
