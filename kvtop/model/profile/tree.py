"""Builds the call tree from which flamegraphs are exported. The terminal uses `LazyTree`.

The tree is stored as parallel lists, with the nodes in depth-first order. The stacks ``main``
(5 samples), ``main;read`` (1) and ``main;write`` (3) become::

    node          0    1     2     3
    frame         all  main  read  write
    depth         0    1     2     2
    self_weight   0    5     1     3
    total         9    9     1     3

To build it, each stack is encoded as a string with one character per frame, because Python sorts
and compares strings very quickly. In sorted order, each stack then adds only the nodes that it does
not share with the previous one.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import accumulate, repeat
from operator import attrgetter

from msgspec import Struct

from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import FRAME_CODE, StackTable
from kvtop.util.sanitize import safe_text

Groups = Mapping[str, Mapping[int, int]]
"""Stack counts by group name. An ungrouped profile has a single group named ''."""
ROOT = 0
_FRAMES_PER_JOIN = 1 << 16
"""`str.join` first makes a list of its pieces, which is four times as large as the result."""

ROOT_FRAME = Frame("all", "", FrameKind.GROUP)
NAME_ORDER = attrgetter("symbol", "object", "file", "line", "kind", "is_inlined", "is_one_liner")


class TreeOptions(Struct, frozen=True):
    """How stacks are turned into a tree."""

    inverted: bool = False


class ViewOptions(Struct, frozen=True):
    """What a flamegraph shows: the untrimmed stack counts, and the options for displaying them."""

    groups: Groups
    options: TreeOptions
    search: str = ""
    all_frames: bool = False


class CallTree(Struct, dict=True):
    """A call tree. A node is an index into ``frame``, ``depth``, ``self_weight`` and ``total``.

    Nodes are in depth-first order, starting with `ROOT`. Groups are in the order given, and
    functions in name order.
    """

    frames: list[Frame]
    """The tree's distinct frames: groups, then functions in name order, then the root's frame."""
    frame: list[int]
    """For each node, an index into ``frames``."""
    depth: list[int]
    self_weight: list[int]
    total: list[int]
    leaves: dict[str, dict[int, int]]
    """The node at which each stack ends, by group name and stack ID."""

    def __len__(self) -> int:
        return len(self.frame)

    @cached_property
    def ends(self) -> Sequence[int]:
        """For each node, the index after its last descendant."""
        size = len(self.depth)
        depths = [*self.depth, -1]
        ends = array("Q", [size]) * size
        # A subtree ends at the next node that is not deeper. Going backwards, keep a stack of the
        # nodes that can still be that end.
        candidates = [size]
        for node in range(size - 1, -1, -1):
            depth = depths[node]
            while depths[candidates[-1]] > depth:
                candidates.pop()
            ends[node] = candidates[-1]
            candidates.append(node)
        return ends

    def children(self, node: int) -> list[int]:
        """Return a node's children, from left to right."""
        ends = self.ends
        children = []
        child, end = node + 1, ends[node]
        while child < end:
            children.append(child)
            child = ends[child]
        return children

    def frame_at(self, node: int) -> Frame:
        """Return a node's frame."""
        return self.frames[self.frame[node]]


def group_frame(name: str) -> Frame:
    """Return the frame that stands for a named group."""
    return Frame(safe_text(name), "", FrameKind.GROUP)


def call_tree(groups: Groups, table: StackTable, reverse: bool = False) -> CallTree:
    """Build the call tree of grouped stack counts. Each named group gets a node below the root.

    ``reverse`` puts the leaf functions first, with their callers below them.
    """
    # Profiles have millions of frame occurrences, so all stacks are encoded in one pass and sliced
    # apart afterwards.
    packed_stacks = [table.packed(stack) for counts in groups.values() for stack in counts]
    frame_ids = memoryview(b"".join(packed_stacks)).cast(FRAME_CODE)
    frames_by_id = {
        distinct_id: table.display_frame(table.frame(distinct_id)) for distinct_id in set(frame_ids)
    }
    group_frames = {name: group_frame(name) for name in groups if name}
    frames = [*dict.fromkeys(group_frames.values())]
    frames += sorted(set(frames_by_id.values()).difference(frames), key=NAME_ORDER)
    characters = {frame: chr(index) for index, frame in enumerate(frames)}

    # Looking frame IDs up in a list is twice as fast as in a dict.
    character_by_id = [""] * (max(frames_by_id, default=0) + 1)
    for frame_id, frame in frames_by_id.items():
        character_by_id[frame_id] = characters[frame]
    encoded = "".join(
        "".join(map(character_by_id.__getitem__, frame_ids[start : start + _FRAMES_PER_JOIN]))
        for start in range(0, len(frame_ids), _FRAMES_PER_JOIN)
    )

    bytes_per_frame = frame_ids.itemsize
    del frame_ids
    stack_ends = accumulate(len(stack) // bytes_per_frame for stack in packed_stacks)
    paths: list[tuple[str, int, str, int]] = []
    start = 0
    for name, counts in groups.items():
        prefix = characters[group_frames[name]] if name else ""
        for (stack, weight), end in zip(counts.items(), stack_ends, strict=False):
            path = encoded[start:end]
            start = end
            paths.append((prefix + (path[::-1] if reverse else path), weight, name, stack))
    del encoded  # The tree needs the memory.
    paths.sort(reverse=True)
    return _tree_from_paths([*frames, ROOT_FRAME], paths)


def _tree_from_paths(frames: list[Frame], paths: list[tuple[str, int, str, int]]) -> CallTree:
    """Build a tree from (path, weight, group name, stack ID) tuples in descending order.

    A path encodes a stack as a string, in which each code point is an index into ``frames``.
    ``paths`` is emptied on the way, so that the tree can reuse its memory.
    """
    new_nodes: list[str] = []
    depths, self_weights = [0], [0]
    previous = ""
    leaves = defaultdict[str, dict[int, int]](dict)
    while paths:
        path, weight, group, stack = paths.pop()
        if path == previous:
            self_weights[-1] += weight
            leaves[group][stack] = len(self_weights) - 1
            continue
        length = len(path)
        callers = path[:-1]
        if previous.startswith(callers):
            # Fast path: most stacks differ from the previous one only in the leaf.
            new_nodes.append(path[-1])
            depths.append(length)
        else:
            shared = common_prefix_length(previous, callers)
            new_nodes.append(path[shared:])
            depths += range(shared + 1, length + 1)
            self_weights += repeat(0, length - shared - 1)
        leaves[group][stack] = len(self_weights)
        self_weights.append(weight)
        previous = path
    # Unlike ord, this lookup does not make a new int object for each of millions of nodes.
    index_of = {chr(index): index for index in range(len(frames) - 1)}
    frame_indexes = [len(frames) - 1, *map(index_of.__getitem__, "".join(new_nodes))]
    totals = _totals(depths, self_weights)
    return CallTree(frames, frame_indexes, depths, self_weights, totals, dict(leaves))


def _totals(depths: list[int], self_weights: list[int]) -> list[int]:
    totals = self_weights.copy()
    # Going backwards, children come before their parent. This sums the siblings seen so far.
    weight_at_depth = [0] * (max(depths) + 2)
    for node in range(len(totals) - 1, -1, -1):
        depth = depths[node]
        if children_weight := weight_at_depth[depth + 1]:
            weight_at_depth[depth + 1] = 0
            totals[node] += children_weight
        weight_at_depth[depth] += totals[node]
    return totals


def common_prefix_length[Text: (str, bytes)](left: Text, right: Text) -> int:
    """Return the length of the common prefix of two strings.

    The callers compare sorted stacks, which usually differ only near the end. So this does an
    exponential search backwards from the end, followed by a binary search.
    """
    low = high = min(len(left), len(right))
    step = 1
    while left[:low] != right[:low]:
        high = low - 1
        low = max(0, low - step)
        step *= 2
    while low < high:
        middle = (low + high + 1) // 2
        if left[low:middle] == right[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low
