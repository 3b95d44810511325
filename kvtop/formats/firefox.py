"""Reads and writes the "processed" format of https://profiler.firefox.com.

Each thread has column-oriented tables, whose rows refer to rows of the next table by index::

    samples.stack  ->  stackTable.frame  ->  frameTable.func  ->  funcTable.name  ->  stringArray

A row of the stack table is one frame, and its ``prefix`` is the row of its caller, so stacks share
their common callers. kvtop writes version 47, and also reads later ones. The fields are documented
in types/profile.ts and CHANGELOG-formats.md at github.com/firefox-devtools/profiler.

The unprocessed "Gecko" format is converted to this one by `kvtop.formats.gecko`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from kvtop.formats.detect import MALFORMED_DATA_ERRORS
from kvtop.formats.gecko import processed_threads
from kvtop.profile.frames import NO_STACK, Frame, FrameKind, frame_from_source
from kvtop.profile.model import CountsByThread
from kvtop.profile.ring import Origin, SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import Groups
from kvtop.profile.units import NANOSECONDS_PER_UNIT, SAMPLES_UNIT, integer_weights, split_unit
from kvtop.util.bounded import LimitError
from kvtop.util.sanitize import safe_text

_Json = dict[str, Any]

_PROCESSED_VERSION = 47
_GECKO_VERSION = 28
_CATEGORIES = {
    FrameKind.MANAGED: ("managed", "green"),
    FrameKind.NATIVE: ("native", "yellow"),
    FrameKind.KERNEL: ("kernel", "red"),
    FrameKind.INTERPRETER: ("interpreter", "blue"),
    FrameKind.UNKNOWN: ("unknown", "purple"),
    FrameKind.GROUP: ("Other", "grey"),
}
_UNIT_BY_WEIGHT_TYPE = {"tracing-ms": "ms", "bytes": "bytes"}
_RESOURCE_TYPE_LIBRARY = 1
_NO_RESOURCE = -1
_NO_ADDRESS = -1
_NO_STACK_FRAME_ID = -1
_NO_STACK_FRAME = Frame(NO_STACK, "", FrameKind.UNKNOWN)
_UUID_HEX_DIGITS = 32


def write_firefox(
    ring: SampleRing, title: str, wall_offset: float, interval: float, period_unit: str = ""
) -> str:
    """Return individual samples, with their times, as JSON.

    ``wall_offset`` is Unix time minus monotonic time, and ``interval`` the time between samples,
    both in seconds. If ``period_unit`` is given, each sample is weighted by its period.
    """
    weight_type, scale = _weight_type(period_unit)
    start: float | None = None
    writers: dict[tuple[str, int, int, str], _ThreadWriter] = {}
    for sample, label, _role in ring.iter_samples():
        if start is None:
            start = sample.time
        key = label, sample.pid, sample.tid, sample.comm
        writer = writers.get(key)
        if writer is None:
            writer = writers[key] = _ThreadWriter(ring.table)
        weight = sample.period * scale if period_unit else None
        writer.add_sample((sample.time - start) * 1000, sample.stack, weight)
    threads = [
        writer.to_json(safe_text(f"{label} {comm}"), pid, tid, weight_type)
        for (label, pid, tid, comm), writer in writers.items()
    ]
    return _document(threads, title, interval, (start or 0.0) + wall_offset)


def write_firefox_counts(groups: Groups, table: StackTable, title: str, unit: str) -> str:
    """Return stack counts as JSON, with one thread per group.

    Stack counts have no times. Each stack becomes one weighted sample, a millisecond after the
    previous one.
    """
    weight_type, scale = _weight_type(unit)
    threads = []
    for thread_id, (name, counts) in enumerate(groups.items(), 1):
        writer = _ThreadWriter(table)
        for index, (stack, weight) in enumerate(counts.items()):
            writer.add_sample(index, stack, weight if scale == 1 else weight * scale)
        thread_name = f"{safe_text(name or title)} (no times)"
        threads.append(writer.to_json(thread_name, thread_id, thread_id, weight_type))
    return _document(threads, title, interval=0.001, start=0.0)


def _weight_type(unit: str) -> tuple[str, float]:
    """Return the format's weight type for a unit, and the factor that converts weights to it."""
    base_unit, divisor = split_unit(unit)
    if base_unit in NANOSECONDS_PER_UNIT:
        return "tracing-ms", NANOSECONDS_PER_UNIT[base_unit] / NANOSECONDS_PER_UNIT["ms"] / divisor
    return "bytes" if base_unit == "bytes" else "samples", 1 / divisor


def _document(threads: list[_Json], title: str, interval: float, start: float) -> str:
    meta = {
        "interval": interval * 1000,
        "startTime": start * 1000,
        "processType": 0,
        "product": safe_text(title),
        "stackwalk": 1,
        "version": _GECKO_VERSION,
        "preprocessedProfileVersion": _PROCESSED_VERSION,
        "symbolicated": True,
        "markerSchema": [],
        "categories": [
            {"name": name, "color": color, "subcategories": ["Other"]}
            for name, color in _CATEGORIES.values()
        ],
    }
    return json.dumps({"meta": meta, "libs": [], "threads": threads}, separators=(",", ":"))


def _empty_table(*columns: str) -> _Json:
    return {"length": 0} | {column: [] for column in columns}


class _ThreadWriter:
    """Collects the samples of one thread and builds its tables."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        # Each of these maps the content of a row to its index.
        self._string_rows: dict[str, int] = {}
        self._resource_rows: dict[str, int] = {}
        self._frame_rows: dict[int, int] = {}
        self._stack_rows: dict[tuple[int | None, int], int] = {}  # by (prefix, frame row)

        self._leaf_row_by_stack: dict[int, int | None] = {}
        self._sample_times: list[float] = []
        self._sample_stacks: list[int | None] = []
        self._sample_weights: list[float] = []

    def add_sample(self, milliseconds: float, stack: int, weight: float | None = None) -> None:
        if stack not in self._leaf_row_by_stack:
            row: int | None = None
            # The viewer would leave a sample without any frame out of the total.
            for frame_id in self._table.frames(stack) or (_NO_STACK_FRAME_ID,):
                frame_row = self._frame_rows.setdefault(frame_id, len(self._frame_rows))
                row = self._stack_rows.setdefault((row, frame_row), len(self._stack_rows))
            self._leaf_row_by_stack[stack] = row
        self._sample_times.append(milliseconds)
        self._sample_stacks.append(self._leaf_row_by_stack[stack])
        if weight is not None:
            self._sample_weights.append(weight)

    def to_json(self, name: str, pid: int, tid: int, weight_type: str) -> _Json:
        frames = [
            _NO_STACK_FRAME if frame_id == _NO_STACK_FRAME_ID else self._table.frame(frame_id)
            for frame_id in self._frame_rows
        ]
        frame_table = _frame_table(frames)
        # The order matters: functions add resources, and both add strings.
        function_table = self._function_table(frames)
        resource_table = self._resource_table()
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
                "length": len(self._sample_times),
                "stack": self._sample_stacks,
                "time": self._sample_times,
                "weight": self._sample_weights or None,
                "weightType": weight_type,
            },
            "stackTable": self._stack_table(frame_table["category"]),
            "frameTable": frame_table,
            "funcTable": function_table,
            "resourceTable": resource_table,
            "nativeSymbols": _empty_table("libIndex", "address", "name", "functionSize"),
            "markers": _empty_table("category", "data", "endTime", "name", "phase", "startTime"),
            "stringArray": list(self._string_rows),
        }

    def _stack_table(self, frame_categories: list[int]) -> _Json:
        return {
            "length": len(self._stack_rows),
            "prefix": [prefix for prefix, _ in self._stack_rows],
            "frame": [frame for _, frame in self._stack_rows],
            "category": [frame_categories[frame] for _, frame in self._stack_rows],
            "subcategory": [0] * len(self._stack_rows),
        }

    def _function_table(self, frames: list[Frame]) -> _Json:
        resources = [self._resource(frame.object) for frame in frames]
        files = [self._string(safe_text(frame.file)) if frame.file else None for frame in frames]
        return {
            "length": len(frames),
            "name": [self._string(safe_text(frame.symbol)) for frame in frames],
            "isJS": [False] * len(frames),
            "relevantForJS": [False] * len(frames),
            "resource": resources,
            "fileName": files,
            "lineNumber": [frame.line or None for frame in frames],
            "columnNumber": [None] * len(frames),
        }

    def _resource_table(self) -> _Json:
        length = len(self._resource_rows)
        return {
            "length": length,
            "lib": [None] * length,
            "name": [self._string(name) for name in self._resource_rows],
            "host": [None] * length,
            "type": [_RESOURCE_TYPE_LIBRARY] * length,
        }

    def _resource(self, object_name: str) -> int:
        if not object_name:
            return _NO_RESOURCE
        return self._resource_rows.setdefault(safe_text(object_name), len(self._resource_rows))

    def _string(self, text: str) -> int:
        return self._string_rows.setdefault(text, len(self._string_rows))


def _frame_table(frames: list[Frame]) -> _Json:
    """Build the frame table. Each frame has its own function, in the row with the same index."""
    length = len(frames)
    nulls = [None] * length
    kinds = list(_CATEGORIES)
    return {
        "length": length,
        "address": [_NO_ADDRESS] * length,
        "inlineDepth": [0] * length,
        "category": [kinds.index(frame.kind) for frame in frames],
        "subcategory": [0] * length,
        "func": list(range(length)),
        "nativeSymbol": nulls,
        "innerWindowID": nulls,
        "implementation": nulls,
        "line": [frame.line or None for frame in frames],
        "column": nulls,
    }


class _Symbol(NamedTuple):
    name: str
    file: str
    line: int


_SymbolsByAddress = dict[tuple[str, int], list[_Symbol]]
"""The functions at each (library ID, address). Inlined functions come first, innermost first."""


def read_firefox(
    text: str, table: StackTable, samply_symbols: str = ""
) -> tuple[CountsByThread, str, list[str]]:
    """Read a profile. Return the stack counts by thread, their unit, and notes.

    ``samply_symbols`` is the content of the ``.syms.json`` file that samply writes for an
    unsymbolized profile. Threads with a different weight type than the first one are skipped, with
    a note. Raises ValueError if the file is damaged or has another format.
    """
    try:
        document = json.loads(text)
        threads = [thread for thread in processed_threads(document) if thread["samples"]["stack"]]
        weight_type = _weight_type_of(threads[0]) if threads else ""
        compatible = [thread for thread in threads if _weight_type_of(thread) == weight_type]
        is_unsymbolized = document["meta"].get("symbolicated") is False
        symbols = _parse_samply_symbols(samply_symbols) if is_unsymbolized else {}
        counts_by_thread, unit = integer_weights(
            _count_stacks(document, compatible, table, symbols),
            _UNIT_BY_WEIGHT_TYPE.get(weight_type, SAMPLES_UNIT),
        )
    except LimitError:
        raise
    except MALFORMED_DATA_ERRORS as error:
        raise ValueError("it is not a Firefox Profiler file, or is damaged") from error
    notes = []
    if skipped := len(threads) - len(compatible):
        notes.append(f"skipped {skipped:,} of its threads, which do not measure {unit}")
    if is_unsymbolized and not symbols:
        notes.append(
            "it is unsymbolized: open it with samply load and save it from there, or record with "
            "samply record --unstable-presymbolicate"
        )
    return counts_by_thread, unit, notes


def _weight_type_of(thread: _Json) -> str:
    return str(thread["samples"].get("weightType") or "samples")


def _count_stacks(
    document: _Json, threads: list[_Json], table: StackTable, symbols: _SymbolsByAddress
) -> dict[Origin, dict[int, float]]:
    # Newer versions share most tables between the threads.
    shared_tables = {"libs": document.get("libs", [])} | document.get("shared", {})
    counts_by_thread: dict[Origin, dict[int, float]] = {}
    for thread in threads:
        name = safe_text(str(thread["name"]))
        key = Origin(_parse_id(thread["pid"]), _parse_id(thread["tid"]), name)
        counts = counts_by_thread.setdefault(key, {})
        for stack, weight in _weighted_stacks(shared_tables | thread, table, symbols):
            counts[stack] = counts.get(stack, 0) + weight
    return counts_by_thread


def _parse_id(value: object) -> int:
    """Parse a PID or TID. samply appends ``.1`` if a number is reused. Return 0 if invalid."""
    digits = str(value).partition(".")[0]
    return int(digits) if digits.isdecimal() else 0


def _parse_samply_symbols(text: str) -> _SymbolsByAddress:
    """Parse samply's symbol file. A missing or damaged file gives no symbols."""
    symbols: _SymbolsByAddress = {}
    try:
        document = json.loads(text)
        strings = [str(string) for string in document["string_table"]]
        for library in document["data"]:
            library_id = _normalize_library_id(library["debug_id"])
            for address, index in library["known_addresses"]:
                entry = library["symbol_table"][index]
                frames = entry.get("frames") or [{}]
                symbols[library_id, address] = [
                    _parse_samply_frame(frame, entry, strings) for frame in frames
                ]
    except MALFORMED_DATA_ERRORS:
        return {}
    return symbols


def _parse_samply_frame(frame: _Json, entry: _Json, strings: list[str]) -> _Symbol:
    function, file = frame.get("function"), frame.get("file")
    return _Symbol(
        name=strings[entry["symbol"] if function is None else function],
        file="" if file is None else strings[file],
        line=int(frame.get("line") or 0),
    )


def _normalize_library_id(text: str) -> str:
    """Convert a debug ID to a Breakpad ID, which has no dashes and ends in an age, usually 0."""
    digits = text.replace("-", "").lower()
    return digits if len(digits) > _UUID_HEX_DIGITS else f"{digits}0"


def _weighted_stacks(
    tables: _Json, table: StackTable, symbols: _SymbolsByAddress
) -> Iterator[tuple[int, float]]:
    """Yield the stack ID and weight of each sample of a thread. Idle samples get an empty stack."""
    frame_ids = _frame_ids_by_row(tables, table, symbols)
    samples, stack_table = tables["samples"], tables["stackTable"]
    weights = samples.get("weight") or [1] * len(samples["stack"])
    stack_ids: dict[int | None, int] = {None: table.stack_id(())}
    for leaf_row, weight in zip(samples["stack"], weights, strict=True):
        if leaf_row not in stack_ids:
            frame_rows = (stack_table["frame"][row] for row in _rows_to_root(stack_table, leaf_row))
            leaf_first = [frame_id for row in frame_rows for frame_id in frame_ids[row]]
            stack_ids[leaf_row] = table.stack_id(leaf_first[::-1])
        yield stack_ids[leaf_row], weight


def _frame_ids_by_row(
    tables: _Json, table: StackTable, symbols: _SymbolsByAddress
) -> list[list[int]]:
    """Return the frame IDs for each row of the frame table, with inlined functions first."""
    strings = tables.get("stringArray") or tables["stringTable"]  # Its name depends on the writer.
    functions, frames = tables["funcTable"], tables["frameTable"]
    # Newer versions have moved the file names to a table of sources.
    file_names = functions.get("fileName") or [
        None if source is None else tables["sources"]["filename"][source]
        for source in functions["source"]
    ]
    addresses = frames["address"] if symbols else [_NO_ADDRESS] * len(frames["func"])
    frame_ids: list[list[int]] = []
    for function, line, address in zip(frames["func"], frames["line"], addresses, strict=True):
        file = "" if file_names[function] is None else strings[file_names[function]]
        row_symbols = [_Symbol(strings[functions["name"][function]], file, int(line or 0))]
        object_name = ""
        resource = functions["resource"][function]
        if resource >= 0:
            object_name = strings[tables["resourceTable"]["name"][resource]]
            if symbols:
                library = tables["libs"][tables["resourceTable"]["lib"][resource]]
                library_id = _normalize_library_id(library["breakpadId"])
                row_symbols = symbols.get((library_id, address), row_symbols)
        row_frames = (
            frame_from_source(symbol.file, symbol.line, symbol.name, object_name)
            for symbol in row_symbols
        )
        frame_ids.append([table.intern(frame) for frame in row_frames])
    return frame_ids


def _rows_to_root(stack_table: _Json, row: int | None) -> Iterator[int]:
    """Yield a row of the stack table, followed by the rows of its callers."""
    while row is not None:
        yield row
        if "prefix" in stack_table:
            caller = stack_table["prefix"][row]
        else:
            offset = stack_table["prefixOffset"][row]  # Newer versions store the distance.
            caller = row - offset if offset else None
        if caller is not None and not 0 <= caller < row:
            raise ValueError("a caller must come before its callee")  # This rules out cycles.
        row = caller
