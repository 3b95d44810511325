"""Writes and reads samples as columns; frames, stacks and origins are defined once a file.

Two samples of ``main`` calling ``work``, taken 10 ms apart, are these lines::

    ["frames", ["main", "app", "native", "app.c", 3], ["work", "app", "native", "app.c", 9]]
    ["stacks", [1, 1], [1, 2]]
    ["origins", [4211, 4211, "app", "cycles"]]
    ["SampleBatch", [8000000000, 10000000], [1, 1], [1], [2, 2]]

Ids count from 1 in order of definition. The stacks are the nodes of one tree: here node 1 is frame
1 under node 0, the empty stack, and node 2 is frame 2 under node 1. So the first column of
``stacks`` says how far back the caller's node is, the second one the frame. The columns of a batch
are times (ns, after the first as differences), origins, periods (one if all are equal) and nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from math import inf
from typing import Any, get_args

from kvtop.events import Batch, StackSample
from kvtop.profile.frames import FRAME_KINDS_BY_NAME, Frame
from kvtop.profile.stacks import StackTable
from kvtop.recording.codec import MAX_INT, DecodeError, decode_int, decode_str
from kvtop.util.bounded import LimitError

KINDS: dict[str, type[Batch]] = {kind.__name__: kind for kind in get_args(Batch)}
FRAMES, STACKS, ORIGINS = "frames", "stacks", "origins"
_NS = 1_000_000_000
Line = list[Any]
_Origin = tuple[int, int, str, str]
"""PID, TID, comm, event."""


class SampleEncoder:
    """Turns batches into lines. It remembers what was defined, so a file needs one of its own."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._generation = table.generation
        self._node_of_stack: dict[int, int] = {}
        """By the table's stack ids; a stack that it forgot may come back with another id."""
        self._frame_ids: dict[Frame, int] = {}
        self._nodes: dict[tuple[int, int], int] = {}
        """By the caller's node and the frame."""
        self._origin_ids: dict[_Origin, int] = {}

    def lines(self, name: str, samples: Sequence[StackSample]) -> list[Line]:
        """The lines of a batch, the definitions of what is new in it first.

        Samples whose stack the table has forgotten are left out.
        """
        if self._generation != self._table.generation:
            self._generation = self._table.generation
            self._node_of_stack.clear()
        new_frames: list[Line] = []
        new_nodes: list[tuple[int, int]] = []
        new_origins: list[_Origin] = []
        times_ns, origins, periods, nodes = [], [], [], []
        for sample in samples:
            node = self._node_of_stack.get(sample.stack)
            if node is None:
                try:
                    node = self._define_stack(sample.stack, new_frames, new_nodes)
                except KeyError:
                    continue
            origin = sample.pid, sample.tid, sample.comm, sample.event
            if origin not in self._origin_ids:
                self._origin_ids[origin] = len(self._origin_ids) + 1
                new_origins.append(origin)
            times_ns.append(round(sample.time * _NS))
            origins.append(self._origin_ids[origin])
            periods.append(sample.period)
            nodes.append(node)
        lines: list[Line] = []
        if new_frames:
            lines.append([FRAMES, *new_frames])
        if new_nodes:
            first = len(self._nodes) - len(new_nodes) + 1
            distances = [node - caller for node, (caller, _) in enumerate(new_nodes, first)]
            lines.append([STACKS, distances, [frame for _, frame in new_nodes]])
        if new_origins:
            lines.append([ORIGINS, *new_origins])
        if times_ns:
            differences = [times_ns[0], *(b - a for a, b in pairwise(times_ns))]
            are_equal = len(set(periods)) == 1
            lines.append([name, differences, origins, periods[:1] if are_equal else periods, nodes])
        return lines

    def _define_stack(
        self, stack: int, new_frames: list[Line], new_nodes: list[tuple[int, int]]
    ) -> int:
        """Return the node of a stack, and add to the lists what is not defined yet."""
        node = 0
        for table_id in self._table.frames(stack):
            frame = self._table.frame(table_id)
            frame_id = self._frame_ids.get(frame)
            if frame_id is None:
                frame_id = self._frame_ids[frame] = len(self._frame_ids) + 1
                kind = frame.kind.name.lower()
                new_frames.append([frame.symbol, frame.object, kind, frame.file, frame.line])
            caller_and_frame = node, frame_id
            if caller_and_frame not in self._nodes:
                self._nodes[caller_and_frame] = len(self._nodes) + 1
                new_nodes.append(caller_and_frame)
            node = self._nodes[caller_and_frame]
        self._node_of_stack[stack] = node
        return node


class SampleDecoder:
    """Lines to batches, whose stacks are interned in ``table``. Raises DecodeError, LimitError."""

    def __init__(self, table: StackTable, max_new_frames: float = inf) -> None:
        """``max_new_frames`` limits the total depth of the new stacks in one batch."""
        self._max_new_frames = max_new_frames
        self._table = table
        self._generation = table.generation
        self._stack_of_node: dict[int, int] = {}
        self._table_ids: dict[int, int] = {}
        """The table's id of each frame; one that it forgot may come back with another id."""
        self._frames: list[Frame] = []
        self._nodes: list[tuple[int, int, int]] = [(0, 0, 0)]
        """The caller's node, the frame and the depth of each node."""
        self._origins: list[_Origin] = []

    def define(self, line: Line) -> bool:
        """Take a line with definitions; False if it has none."""
        name, *parts = line
        if name == FRAMES:
            self._frames += [_frame(part) for part in parts]
        elif name == STACKS:
            self._define_stacks(*_columns(parts, 2))
        elif name == ORIGINS:
            self._origins += [_origin(part) for part in parts]
        else:
            return False
        return True

    def batch(self, line: Line) -> Batch:
        differences, origin_ids, periods, nodes = _columns(line[1:], 4)
        if len(periods) == 1:
            periods = periods * len(differences)
        if not len(differences) == len(origin_ids) == len(periods) == len(nodes):
            raise DecodeError("the columns have different lengths")
        if self._generation != self._table.generation:
            self._generation = self._table.generation
            self._stack_of_node.clear()
            self._table_ids.clear()
        samples = []
        new_frames = 0
        stacks, origins = self._stack_of_node, self._origins
        rows = zip(accumulate(differences), origin_ids, periods, nodes, strict=True)
        for time_ns, origin_id, period, node in rows:
            stack = stacks.get(node)
            if stack is None:
                stack = self._stack(node)
                new_frames += self._nodes[node][2]
                if new_frames > self._max_new_frames:
                    raise LimitError("its stacks are too many and too deep")
            if not 1 <= origin_id <= len(origins):
                raise DecodeError("there is no such origin")
            if not abs(time_ns) <= MAX_INT:
                raise DecodeError("this is no time")
            samples.append(StackSample(time_ns / _NS, *origins[origin_id - 1], period, stack))
        return KINDS[line[0]](tuple(samples))

    def _define_stacks(self, distances: list[int], frames: list[int]) -> None:
        if len(distances) != len(frames):
            raise DecodeError("the columns have different lengths")
        nodes = self._nodes
        for distance, frame in zip(distances, frames, strict=True):
            caller = len(nodes) - distance
            if not 0 <= caller < len(nodes) or not 1 <= frame <= len(self._frames):
                raise DecodeError("this stack stands on nothing")
            depth = nodes[caller][2] + 1
            if depth > 1 << 14:
                raise DecodeError("this stack is too deep")
            nodes.append((caller, frame, depth))

    def _stack(self, node: int) -> int:
        """The table's id of a node's stack, which is put together from the leaf up."""
        if not 0 <= node < len(self._nodes):
            raise DecodeError("there is no such stack")
        walked, leaf_first = node, []
        while walked:
            walked, frame, _ = self._nodes[walked]
            table_id = self._table_ids.get(frame)
            if table_id is None:
                table_id = self._table_ids[frame] = self._table.intern(self._frames[frame - 1])
            leaf_first.append(table_id)
        stack = self._stack_of_node[node] = self._table.stack_id(leaf_first[::-1])
        return stack


def _columns(parts: list[Any], count: int) -> list[list[int]]:
    if len(parts) != count or not all(isinstance(part, list) for part in parts):
        raise DecodeError(f"{count} columns belong here")
    for part in parts:
        if not all(type(item) is int for item in part):
            raise DecodeError("a column holds whole numbers")
        if part and not -MAX_INT <= min(part) <= max(part) <= MAX_INT:
            raise DecodeError("a number is out of range")
    return parts


def _frame(part: Any) -> Frame:
    if not isinstance(part, list) or len(part) < 5:
        raise DecodeError("this is no frame")
    symbol, name, kind, file, line = part[:5]
    if not isinstance(kind, str) or kind not in FRAME_KINDS_BY_NAME:
        raise DecodeError("there is no such kind of frame")
    return Frame(
        decode_str(symbol),
        decode_str(name),
        FRAME_KINDS_BY_NAME[kind],
        decode_str(file),
        decode_int(line),
    )


def _origin(part: Any) -> _Origin:
    if not isinstance(part, list) or len(part) < 4:
        raise DecodeError("this is no origin")
    pid, tid, comm, event = part[:4]
    return decode_int(pid), decode_int(tid), decode_str(comm), decode_str(event)
