"""Profiles for and from https://profiler.firefox.com, with the times of the samples where known.

In the "processed" format each thread has tables, whose rows name rows of the next one by index::

    samples.stack  ->  stackTable.frame  ->  frameTable.func  ->  funcTable.name  ->  stringArray

A row of the stack table is one frame, and its ``prefix`` is the row of its caller: stacks share the
rows of common callers. This is version 47; what all fields mean is in types/profile.ts and
CHANGELOG-formats.md of github.com/firefox-devtools/profiler.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from kvtop.formats.detect import MALFORMED_DATA_ERRORS
from kvtop.formats.model import Thread
from kvtop.formats.units import TIMES, integer_weights, split_unit
from kvtop.profile.frames import NO_STACK, Frame, FrameKind, frame_from_source
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import Groups
from kvtop.util.bounded import LimitError
from kvtop.util.sanitize import safe_text

_CATEGORIES = {
    FrameKind.MANAGED: ("Python", "green"),
    FrameKind.NATIVE: ("native", "yellow"),
    FrameKind.KERNEL: ("kernel", "red"),
    FrameKind.INTERPRETER: ("interpreter", "blue"),
    FrameKind.UNKNOWN: ("unknown", "purple"),
    FrameKind.GROUP: ("Other", "grey"),
}
_FRAME_OF_NO_STACK = -1
_RESOURCE_TYPE_LIBRARY = 1


def write_firefox(
    ring: SampleRing, title: str, wall_offset: float, interval: float, period_unit: str = ""
) -> str:
    """Write samples as JSON text; with ``period_unit`` each weighs its period, in that unit.

    ``wall_offset`` is Unix time minus monotonic time, s; ``interval`` is between samples, s.
    """
    kind, scale = _weight_type(period_unit)
    start: float | None = None
    threads: dict[tuple[str, int, int, str], _Thread] = {}
    for sample, label, _role in ring.iter_samples():
        if start is None:
            start = sample.time
        key = label, sample.pid, sample.tid, sample.comm
        thread = threads.get(key)
        if thread is None:
            thread = threads[key] = _Thread(ring.table)
        weight = sample.period * scale if period_unit else None
        thread.add((sample.time - start) * 1000, sample.stack, weight)
    tables = [
        thread.tables(safe_text(f"{label} {comm}"), pid, tid, kind)
        for (label, pid, tid, comm), thread in threads.items()
    ]
    return _document(tables, title, interval, (start or 0.0) + wall_offset)


def write_firefox_fold(groups: Groups, table: StackTable, title: str, unit: str) -> str:
    """Write folds as JSON text, a thread for each group. A fold knows no times, so there is one
    sample a stack, with the stack's weight; the times only number them."""
    kind, scale = _weight_type(unit)
    tables = []
    for number, (name, counts) in enumerate(groups.items(), 1):
        thread = _Thread(table)
        for number_of_sample, (stack, weight) in enumerate(counts.items()):
            thread.add(number_of_sample, stack, weight if scale == 1 else weight * scale)
        shown = safe_text(name or title)
        tables.append(thread.tables(f"{shown} (no times)", number, number, kind))
    return _document(tables, title, 0.001, 0.0)


def _weight_type(unit: str) -> tuple[str, float]:
    """The format's name of a unit, and how many of its units one of ours is."""
    thing, parts = split_unit(unit)
    if thing in TIMES:
        return "tracing-ms", TIMES[thing] / TIMES["ms"] / parts
    return "bytes" if thing == "bytes" else "samples", 1 / parts


def _document(threads: list[dict[str, Any]], title: str, interval: float, start: float) -> str:
    return json.dumps(
        {
            "meta": {
                "interval": interval * 1000,
                "startTime": start * 1000,
                "processType": 0,
                "product": safe_text(title),
                "stackwalk": 1,
                "version": 28,
                "preprocessedProfileVersion": 47,
                "symbolicated": True,
                "markerSchema": [],
                "categories": [
                    {"name": name, "color": colour, "subcategories": ["Other"]}
                    for name, colour in _CATEGORIES.values()
                ],
            },
            "libs": [],
            "threads": threads,
        },
        separators=(",", ":"),
    )


def _empty_table(columns: str) -> dict[str, Any]:
    return {"length": 0} | {column: [] for column in columns.split()}


class _Thread:
    """Collects the samples of a thread, and then makes its tables."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        # Each of these has what stands in the rows of a table, with the index of the row.
        self._strings: dict[str, int] = {}
        self._frames: dict[int, int] = {}
        self._resources: dict[str, int] = {}
        self._stack_rows: dict[tuple[int | None, int], int] = {}
        """(row of the caller, frame) -> row."""
        self._row_of_stack: dict[int, int | None] = {}
        self._times: list[float] = []
        self._stacks: list[int | None] = []
        self._weights: list[float] = []

    def add(self, milliseconds: float, stack: int, weight: float | None = None) -> None:
        if stack not in self._row_of_stack:
            row: int | None = None
            # The viewer leaves samples without a stack out of the total.
            for frame in self._table.frames(stack) or (_FRAME_OF_NO_STACK,):
                index = self._frames.setdefault(frame, len(self._frames))
                row = self._stack_rows.setdefault((row, index), len(self._stack_rows))
            self._row_of_stack[stack] = row
        self._times.append(milliseconds)
        self._stacks.append(self._row_of_stack[stack])
        if weight is not None:
            self._weights.append(weight)

    def tables(self, name: str, pid: int, tid: int, weight_type: str = "samples") -> dict[str, Any]:
        functions, frames = self._functions()
        categories = frames["category"]
        size = len(self._stack_rows)
        return {
            "name": name,
            "pid": str(pid),
            "tid": tid,
            "isMainThread": pid == tid,
            "processType": "default",
            "processName": name,
            "processStartupTime": 0,
            "processShutdownTime": None,
            "registerTime": 0,
            "unregisterTime": None,
            "pausedRanges": [],
            "samples": {
                "length": len(self._times),
                "stack": self._stacks,
                "time": self._times,
                "weight": self._weights or None,
                "weightType": weight_type,
            },
            "stackTable": {
                "length": size,
                "prefix": [prefix for prefix, _ in self._stack_rows],
                "frame": [frame for _, frame in self._stack_rows],
                "category": [categories[frame] for _, frame in self._stack_rows],
                "subcategory": [0] * size,
            },
            "frameTable": frames,
            "funcTable": functions,
            "resourceTable": {
                "length": len(self._resources),
                "lib": [None] * len(self._resources),
                "name": [self._string(name) for name in self._resources],
                "host": [None] * len(self._resources),
                "type": [_RESOURCE_TYPE_LIBRARY] * len(self._resources),
            },
            "nativeSymbols": _empty_table("libIndex address name functionSize"),
            "markers": _empty_table("category data endTime name phase startTime"),
            "stringArray": list(self._strings),
        }

    def _functions(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The function and frame tables; each frame is its function's only one."""
        frames_in_order = [
            Frame(NO_STACK, "", FrameKind.UNKNOWN)
            if frame == _FRAME_OF_NO_STACK
            else self._table.frame(frame)
            for frame in self._frames
        ]
        size = len(frames_in_order)
        none = [None] * size
        kinds = list(_CATEGORIES)
        resources = [
            self._resources.setdefault(safe_text(f.object), len(self._resources))
            if f.object
            else -1
            for f in frames_in_order
        ]
        files = [self._string(safe_text(f.file)) if f.file else None for f in frames_in_order]
        lines = [f.line or None for f in frames_in_order]
        functions = {
            "length": size,
            "name": [self._string(safe_text(f.symbol)) for f in frames_in_order],
            "isJS": [False] * size,
            "relevantForJS": [False] * size,
            "resource": resources,
            "fileName": files,
            "lineNumber": lines,
            "columnNumber": none,
        }
        frames = {
            "length": size,
            "address": [-1] * size,
            "inlineDepth": [0] * size,
            "category": [kinds.index(f.kind) for f in frames_in_order],
            "subcategory": [0] * size,
            "func": list(range(size)),
            "nativeSymbol": none,
            "innerWindowID": none,
            "implementation": none,
            "line": lines,
            "column": none,
        }
        return functions, frames

    def _string(self, text: str) -> int:
        return self._strings.setdefault(text, len(self._strings))


_UNITS = {"tracing-ms": "ms", "bytes": "bytes"}
_Names = dict[tuple[str, int], list[tuple[str, str, int]]]
"""(library, address) -> name, file and line of the function and of those inlined there, the
innermost first."""


def read_firefox(
    text: str, table: StackTable, names: str = ""
) -> tuple[dict[Thread, dict[int, int]], str, list[str]]:
    """Read folds by thread, their unit, and notes, from the version written here and later ones.

    Threads that count another unit than the first one are left out, and a note says so.
    ``names`` is the text of the file that samply writes beside a profile of addresses. ValueError
    where the file has another format or is damaged.
    """
    try:
        data = json.loads(text)
        shared = data.get("shared", {})
        threads = [thread for thread in data["threads"] if thread["samples"]["stack"]]
        kinds = [str(thread["samples"].get("weightType") or "samples") for thread in threads]
        has_no_names = data["meta"].get("symbolicated") is False
        libraries = {"libs": data.get("libs", [])}
        names_by_address = _names(names) if has_no_names and names else {}
        folds: dict[Thread, dict[int, float]] = {}
        for thread, kind in zip(threads, kinds, strict=True):
            if kind == kinds[0]:
                ids = _id(thread["pid"]), _id(thread["tid"])
                thread_key = Thread(safe_text(str(thread["name"])), *ids)
                fold = folds.setdefault(thread_key, {})
                for stack, weight in _samples(libraries | shared | thread, table, names_by_address):
                    fold[stack] = fold.get(stack, 0) + weight
        whole_folds, unit = integer_weights(
            folds, _UNITS.get(kinds[0], "samples") if kinds else "samples"
        )
    except LimitError:
        raise
    except MALFORMED_DATA_ERRORS as error:
        raise ValueError("not a profile of the Firefox Profiler, or a damaged one") from error
    notes = []
    if left_out := len(kinds) - kinds.count(kinds[0]) if kinds else 0:
        notes.append(f"{left_out:,} of its threads are left out: they do not count {unit}")
    if has_no_names and not names_by_address:
        notes.append(
            "its functions have no names yet: open it with samply load and save it there, or "
            "record with samply record --unstable-presymbolicate"
        )
    return whole_folds, unit, notes


def _id(text: object) -> int:
    digits = str(text).partition(".")[0]
    return int(digits) if digits.isdecimal() else 0


def _names(text: str) -> _Names:
    """Read the file of names; it counts as empty where it is damaged."""
    names: _Names = {}
    try:
        data = json.loads(text)
        strings = [str(string) for string in data["string_table"]]
        for library in data["data"]:
            build, symbols = _build_id(library["debug_id"]), library["symbol_table"]
            for address, number in library["known_addresses"]:
                symbol = symbols[number]
                functions = names[build, address] = []
                for frame in symbol.get("frames") or [{}]:
                    name, file = frame.get("function"), frame.get("file")
                    name = strings[symbol["symbol"] if name is None else name]
                    path = "" if file is None else strings[file]
                    functions.append((name, path, int(frame.get("line") or 0)))
    except MALFORMED_DATA_ERRORS:
        return {}
    return names


def _build_id(text: str) -> str:
    """Bring a library's id into one form: the profile and the file of names write it differently,
    with or without dashes and a 0 at the end."""
    plain = text.replace("-", "").lower()
    return plain if len(plain) > 32 else f"{plain}0"


def _samples(
    tables: dict[str, Any], table: StackTable, names: _Names
) -> Iterator[tuple[int, float]]:
    """The stack and weight of each sample of a thread; samples without a stack are idle time."""
    frame_ids = _frame_ids(tables, table, names)
    samples, stacks = tables["samples"], tables["stackTable"]
    weights = samples.get("weight") or [1] * len(samples["stack"])
    stack_ids: dict[int | None, int] = {None: table.stack_id(())}
    for end, weight in zip(samples["stack"], weights, strict=True):
        if end not in stack_ids:
            entries = (stacks["frame"][index] for index in _callers(stacks, end))
            path = [frame_id for entry in entries for frame_id in frame_ids[entry]]
            stack_ids[end] = table.stack_id(path[::-1])
        yield stack_ids[end], weight


def _frame_ids(tables: dict[str, Any], table: StackTable, names: _Names) -> list[list[int]]:
    """The frames of each entry of the frame table: a function, after those inlined there."""
    strings = tables["stringArray"]
    functions, frames = tables["funcTable"], tables["frameTable"]
    files = functions.get("fileName") or [
        None if source is None else tables["sources"]["filename"][source]
        for source in functions["source"]
    ]
    addresses = frames["address"] if names else [-1] * len(frames["func"])
    frame_ids: list[list[int]] = []
    for function, line, address in zip(frames["func"], frames["line"], addresses, strict=True):
        resource = functions["resource"][function]
        place = strings[tables["resourceTable"]["name"][resource]] if resource >= 0 else ""
        file = "" if files[function] is None else strings[files[function]]
        inlined = [(strings[functions["name"][function]], file, int(line or 0))]
        if names and resource >= 0:
            library = tables["libs"][tables["resourceTable"]["lib"][resource]]
            inlined = names.get((_build_id(library["breakpadId"]), address), inlined)
        frames_here = (frame_from_source(file, line, name, place) for name, file, line in inlined)
        frame_ids.append([*map(table.intern, frames_here)])
    return frame_ids


def _callers(stacks: dict[str, Any], index: int | None) -> Iterator[int]:
    """The indexes of a stack's entries in the stack table, from ``index`` up to the root."""
    while index is not None:
        yield index
        if "prefix" in stacks:
            above = stacks["prefix"][index]
        else:
            above = index - offset if (offset := stacks["prefixOffset"][index]) else None
        if above is not None and not 0 <= above < index:
            raise ValueError("a caller stands before what it calls")
        index = above
