"""Reads V8's ``.cpuprofile`` files, which ``node --cpu-prof``, Deno and Chrome's DevTools write.

A file has a call tree, the leaf node of each sample, and the microseconds between the samples. It
is the type ``Profiler.Profile`` of the Chrome DevTools Protocol.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise
from math import isfinite
from typing import Any
from urllib.parse import unquote

from kvtop.events import WALL_CLOCK
from kvtop.formats.detect import MALFORMED_DATA_ERRORS
from kvtop.profile.frames import (
    Frame,
    javascript_frame,
    v8_builtin_frame,
)
from kvtop.profile.model import Profile, ProfileMeta
from kvtop.profile.ring import Origin
from kvtop.profile.stacks import StackTable
from kvtop.profile.units import integer_weights
from kvtop.util.bounded import LimitError
from kvtop.util.formatting import duration_text

_Json = dict[str, Any]

_ROOT, _IDLE = "(root)", "(idle)"
_FILE_SCHEME = "file://"
_MICROSECONDS_PER_SECOND = 1e6


def read_cpuprofile(text: str, table: StackTable) -> Profile:
    """Read a profile, without its idle time. Raises ValueError."""
    try:
        return _read(json.loads(text), table)
    except LimitError:
        raise
    except MALFORMED_DATA_ERRORS as error:
        raise ValueError("it is not a .cpuprofile file, or is damaged") from error


def _read(document: _Json, table: StackTable) -> Profile:
    elapsed = float(document["endTime"] - document["startTime"])
    if not isfinite(elapsed):
        raise ValueError("the duration is not a finite number")
    tree = _CallTree(document["nodes"], table)
    samples = Counter[int]()
    microseconds = Counter[int]()
    idle_microseconds = 0
    for node_id, sample_count, time in _weighted_nodes(document, elapsed):
        if tree.is_idle(node_id):
            idle_microseconds += time
            continue
        stack = tree.stack(node_id)
        samples[stack] += sample_count
        microseconds[stack] += time
    notes = []
    if idle_microseconds:
        idle = duration_text(idle_microseconds / _MICROSECONDS_PER_SECOND)
        notes.append(f"{idle} in which the event loop was idle are left out")
    counts_by_thread, unit = integer_weights({Origin(): microseconds}, "us")
    # V8 samples on a timer, so a blocking call such as execSync counts too.
    meta = ProfileMeta("", event=WALL_CLOCK, unit=unit)
    duration = max(0.0, elapsed) / _MICROSECONDS_PER_SECOND
    profile = Profile(table, meta, counts_by_thread, notes, duration=duration)
    profile.samples_by_thread = {Origin(): dict(samples)}
    return profile


def _weighted_nodes(document: _Json, elapsed: float) -> Iterator[tuple[int, int, int]]:
    """Yield node IDs, each with a number of samples and the microseconds that they stand for."""
    if not document.get("samples"):
        # The list of samples is optional. Without it, there is only a count for each node.
        hits = {node["id"]: max(0, int(node.get("hitCount", 0))) for node in document["nodes"]}
        interval = max(0.0, elapsed) / max(1, sum(hits.values()))
        yield from ((node, count, round(count * interval)) for node, count in hits.items() if count)
        return
    # V8 may log samples out of order, which shows as a negative delta.
    timed = sorted(zip(accumulate(document["timeDeltas"]), document["samples"], strict=True))
    # As in DevTools, a sample lasts until the next one. The last one gets the mean interval.
    for (time, node_id), (next_time, _) in pairwise(timed):
        yield node_id, 1, round(next_time - time)
    (first_time, _), (last_time, last_node) = timed[0], timed[-1]
    yield last_node, 1, round((last_time - first_time) / max(1, len(timed) - 1))


class _CallTree:
    """Resolves the nodes of the call tree to stacks."""

    def __init__(self, nodes: list[_Json], table: StackTable) -> None:
        self._table = table
        self._frames = {node["id"]: _frame(node["callFrame"]) for node in nodes}
        self._frame_ids = {
            node_id: table.intern(frame)
            for node_id, frame in self._frames.items()
            if frame.symbol != _ROOT
        }
        # A node lists its children or, if it was extracted from a trace, names its parent.
        self._parents = {node["id"]: node["parent"] for node in nodes if "parent" in node}
        self._parents |= {child: node["id"] for node in nodes for child in node.get("children", ())}
        self._stacks: dict[int, int] = {}

    def is_idle(self, node_id: int) -> bool:
        return self._frames[node_id].symbol == _IDLE

    def stack(self, node_id: int) -> int:
        if node_id not in self._stacks:
            path = [node_id]
            while path[-1] in self._parents:
                path.append(self._parents[path[-1]])
                if len(path) > len(self._frames):
                    raise ValueError("the call tree has a cycle")
            frames = [self._frame_ids[node] for node in reversed(path) if node in self._frame_ids]
            self._stacks[node_id] = self._table.stack_id(frames)
        return self._stacks[node_id]


def _frame(call_frame: Mapping[str, Any]) -> Frame:
    name = call_frame["functionName"]
    file = call_frame.get("url", "")
    if not file:
        # A built-in function, or a state such as "(garbage collector)".
        return v8_builtin_frame(name or "(anonymous)")
    if file.startswith(_FILE_SCHEME):
        file = unquote(file.removeprefix(_FILE_SCHEME))
    line = max(0, int(call_frame.get("lineNumber", -1)) + 1)  # V8 counts from 0.
    return javascript_frame(name, file, line)
