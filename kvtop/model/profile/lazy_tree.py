"""The call tree of the terminal's flamegraphs, whose nodes are made only when they are visited.

A screen shows a few hundred frames, and a large profile has a thousand times as many. So the packed
stacks are only sorted. All stacks that pass through a node are then adjacent: a node is a range of
them, its weight is the difference of two prefix sums, and its children are found by bisection.

Files contain every frame, and are written from a `CallTree`.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import cached_property
from heapq import heappop, heappush
from itertools import accumulate
from operator import itemgetter

from kvtop.model.profile.frames import Frame
from kvtop.model.profile.stacks import FRAME_CODE, StackTable, pack
from kvtop.model.profile.tree import (
    NAME_ORDER,
    ROOT,
    ROOT_FRAME,
    Groups,
    common_prefix_length,
    group_frame,
)

HiddenCallers = Mapping[int, Sequence[int]]
"""For a frame ID, the IDs of the direct callers that were removed from its stacks, outermost first.
"""
_BYTES_PER_FRAME = array(FRAME_CODE).itemsize
_ROOT_FRAME_ID = (1 << 8 * _BYTES_PER_FRAME) - 1
"""The root's frame ID, which is the largest possible ID. The IDs of group frames count down from
it, so that they do not collide with a `StackTable`'s IDs, which count up from 0.
"""


class LazyTree:
    """A call tree. A node is an index into the lists, which grow when `children` is called.

    Each named group gets a node below the root, in the order given. ``reverse`` puts the leaf
    functions first. The stacks must stay in the table for as long as the tree is used.

    Siblings are in name order. A function with ``hidden_callers`` is ordered by their names, so
    that hiding them does not move it to the other side of the graph.
    """

    def __init__(
        self,
        groups: Groups,
        table: StackTable,
        reverse: bool = False,
        hidden_callers: HiddenCallers | None = None,
    ) -> None:
        self._table = table
        self._hidden_callers = hidden_callers or {}
        self._own_frames = {_ROOT_FRAME_ID: ROOT_FRAME}
        group_ids: dict[Frame, int] = {}
        paths: list[bytes] = []
        weights: list[int] = []
        for name, counts in groups.items():
            stacks = _packed_stacks(table, counts, reverse)
            if name:
                frame = group_frame(name)
                frame_id = group_ids.setdefault(frame, _ROOT_FRAME_ID - 1 - len(group_ids))
                self._own_frames[frame_id] = frame
                stacks = map(pack([frame_id]).__add__, stacks)
            paths += stacks
            weights += counts.values()
        order = sorted(range(len(paths)), key=paths.__getitem__)
        self._paths = list(map(paths.__getitem__, order))
        self._weight_before = [0, *accumulate(map(weights.__getitem__, order))]

        self.frame = [_ROOT_FRAME_ID]
        self.parent = [-1]
        self.depth = [0]
        self.total = [self._weight_before[-1]]
        self.left = [0]
        """For each node, its offset from the flamegraph's left edge, in units of weight."""
        self.stacks = [range(len(paths))]
        """For each node, the index range of the sorted stacks that pass through it."""
        self._children: dict[int, range] = {}
        self._call_counts: dict[int, int] = {}

    # Nodes

    def weight_of(self, stacks: range) -> int:
        """Return the total weight of an index range of the sorted stacks."""
        return self._weight_before[stacks.stop] - self._weight_before[stacks.start]

    def self_stacks(self, node: int) -> range:
        """Return the index range of the sorted stacks that end at a node."""
        return self._callees(node).get(b"", range(0))

    def children(self, node: int) -> range:
        """Return a node's children, from left to right."""
        if node not in self._children:
            first, left = len(self.frame), self.left[node]
            callees = [
                (int.from_bytes(packed_frame, sys.byteorder), stacks)
                for packed_frame, stacks in self._callees(node).items()
                if packed_frame
            ]
            if len(callees) > 1:
                callees.sort(key=lambda callee: self._position(callee[0]))
            for frame_id, stacks in callees:
                self.frame.append(frame_id)
                self.parent.append(node)
                self.depth.append(self.depth[node] + 1)
                self.total.append(self.weight_of(stacks))
                self.left.append(left)
                self.stacks.append(stacks)
                left += self.total[-1]
            self._children[node] = range(first, len(self.frame))
        return self._children[node]

    def heaviest_callees(self, node: int) -> Iterator[int]:
        """Yield a node's heaviest child, then the heaviest child of that, and so on."""
        while children := self.children(node):
            node = max(children, key=self.total.__getitem__)
            yield node

    def _position(self, frame_id: int) -> tuple[object, ...]:
        if frame_id in self._own_frames:
            return 0, -frame_id
        path = *self._hidden_callers.get(frame_id, ()), frame_id
        return 1, *map(NAME_ORDER, map(self._table.frame, path))

    def _callees(self, node: int) -> dict[bytes, range]:
        """Map each packed callee frame of a node to the index range of its stacks.

        The key b"" has the stacks that end at the node.
        """
        offset = self.depth[node] * _BYTES_PER_FRAME
        next_frame = itemgetter(slice(offset, offset + _BYTES_PER_FRAME))
        start, end = self.stacks[node].start, self.stacks[node].stop
        callees = {}
        while start < end:
            packed_frame = next_frame(self._paths[start])
            stop = bisect_right(self._paths, packed_frame, start + 1, end, key=next_frame)
            callees[packed_frame] = range(start, stop)
            start = stop
        return callees

    def _frame(self, frame_id: int) -> Frame:
        return self._own_frames.get(frame_id) or self._table.frame(frame_id)

    def frame_at(self, node: int) -> Frame:
        """Return a node's frame."""
        return self._frame(self.frame[node])

    def path(self, node: int) -> list[int]:
        """Return the nodes from the root to this node, including both."""
        nodes = []
        while node >= 0:
            nodes.append(node)
            node = self.parent[node]
        return nodes[::-1]

    def names(self, node: int) -> tuple[Frame, ...]:
        """Return the frames on a node's path below the root. They identify it across rebuilds."""
        return tuple(map(self.frame_at, self.path(node)[1:]))

    def find(self, names: tuple[Frame, ...]) -> int:
        """Return the node that best matches a path of frames, as returned by the `names` method.

        The path may come from an earlier version of the tree. So if a frame is not a child of the
        previous node, the heaviest descendant with that frame is used. If there is none, the frame
        is skipped.
        """
        node = ROOT
        for frame in names:
            found = next((one for one in self.children(node) if self.frame_at(one) == frame), None)
            if found is None and frame in self.frame_ids:
                found = self.heaviest_below(node, {self.frame_ids[frame]})
            node = node if found is None else found
        return node

    # Queries over all stacks, including those whose nodes have not been created

    @cached_property
    def frame_ids(self) -> dict[Frame, int]:
        """The ID of every frame below the root."""
        return {
            self._frame(frame_id): frame_id for frame_id in set(_frame_ids(b"".join(self._paths)))
        }

    def weight_below(self, node: int, frame_ids: Set[int]) -> int:
        """Return the weight of the stacks that contain any of ``frame_ids`` below a node."""
        before = self._weight_before
        return sum(
            before[stack + 1] - before[stack] for stack in self._stacks_with(node, frame_ids)
        )

    def heaviest_below(self, node: int, frame_ids: Set[int]) -> int | None:
        """Return the heaviest descendant with any of ``frame_ids``; the leftmost wins a tie."""
        wanted = self._stacks_with(node, frame_ids)
        pending: list[tuple[int, int, int]] = []
        while True:
            for child in self.children(node):
                stacks = self.stacks[child]
                if bisect_left(wanted, stacks.start) < bisect_left(wanted, stacks.stop):
                    heappush(pending, (-self.total[child], self.left[child], child))
            if not pending:
                return None
            *_, node = heappop(pending)  # No remaining node is heavier.
            if self.frame[node] in frame_ids:
                return node

    def _stacks_with(self, node: int, frame_ids: Set[int]) -> list[int]:
        paths, depth = self._paths, self.depth[node]
        stacks: Iterable[int] = self.stacks[node]
        if len(frame_ids) == 1:  # Rules out most stacks without unpacking them.
            packed_frame = pack(list(frame_ids))
            stacks = (stack for stack in stacks if packed_frame in paths[stack])
        return [one for one in stacks if not frame_ids.isdisjoint(_frame_ids(paths[one])[depth:])]

    def call_count(self, frame_id: int) -> int:
        """Return how many nodes of the fully expanded tree have this frame."""
        if frame_id not in self._call_counts:
            packed_frame, count, previous = pack([frame_id]), 0, b""
            for path in self._paths:
                last = path.rfind(packed_frame)
                if last >= 0 and not previous.startswith(path[: last + _BYTES_PER_FRAME]):
                    shared = common_prefix_length(previous, path) // _BYTES_PER_FRAME
                    count += _frame_ids(path)[shared:].count(frame_id)
                    previous = path
            self._call_counts[frame_id] = count
        return self._call_counts[frame_id]


def _frame_ids(packed: bytes) -> array[int]:
    return array(FRAME_CODE, packed)


def _packed_stacks(table: StackTable, stacks: Iterable[int], reverse: bool) -> Iterable[bytes]:
    paths = map(table.packed, stacks)
    return (_frame_ids(path)[::-1].tobytes() for path in paths) if reverse else paths
