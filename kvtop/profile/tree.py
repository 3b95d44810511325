"""A profile as one call tree in columns: flamegraphs and files are made from it.

The stacks are sorted, so that each adds only the nodes that it does not share with the one before.
Each is a text with a letter for each frame, because texts sort fast. With a for main, b for read
and c for write, the stacks ``a`` (5 samples), ``ab`` (1) and ``ac`` (3) become::

    node          0    1     2     3
    frame         all  main  read  write
    depth         0    1     2     2
    self_weight   0    5     1     3
    total         9    9     1     3
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, repeat
from operator import attrgetter

from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import FRAME_CODE, StackTable
from kvtop.util.sanitize import safe_text

Groups = Mapping[str, Mapping[int, int]]
"""Group name -> fold (stack id -> weight); one group named '' where nothing is grouped."""
ROOT = 0
_LEFT_OUT = chr(0x10FFFF)
"""Letter of frames that are hidden; no profile has so many frames that it is used."""


@dataclass(frozen=True, slots=True)
class TreeOptions:
    """How stacks become paths. The time of frames that are left out counts for their callers."""

    inverted: bool = False
    """The functions that ran are the root's children, and their callers are below them."""

    def hides(self, frame: Frame) -> bool:
        """Return whether a frame is left out, which the interpreter's call machinery always is."""
        return frame.kind is FrameKind.INTERPRETER


@dataclass(frozen=True, slots=True)
class ViewOptions:
    """What a flamegraph shows: its folds by group, and how stacks become paths."""

    groups: Groups
    options: TreeOptions


@dataclass
class CallTree:
    """A tree as lists with an item for each node: nodes are numbers in depth-first order.

    Node 0 is the root. Siblings are in name order. ``frame[node]`` is an index into ``frames``,
    which are in name order as well, with the root's frame at the end.
    """

    frames: list[Frame]
    frame: list[int]
    depth: list[int]
    self_weight: list[int]
    total: list[int]

    def __len__(self) -> int:
        return len(self.frame)

    @cached_property
    def ends(self) -> list[int]:
        """For each node the one after its last descendant."""
        size = len(self.depth)
        depths = [*self.depth, -1]
        ends = [size] * size
        # Candidates for the end of a node, from the last one on: each is less deep than the one
        # before.
        closing = [size]
        for node in range(size - 1, -1, -1):
            level = depths[node]
            while depths[closing[-1]] > level:
                closing.pop()
            ends[node] = closing[-1]
            closing.append(node)
        return ends

    @cached_property
    def parent(self) -> list[int]:
        """The parent of each node, -1 for the root."""
        parents = []
        last = [-1] * (max(self.depth) + 2)
        for node, level in enumerate(self.depth):
            parents.append(last[level])
            last[level + 1] = node
        return parents

    def children(self, node: int) -> list[int]:
        children, child, end, ends = [], node + 1, self.ends[node], self.ends
        while child < end:
            children.append(child)
            child = ends[child]
        return children

    def frame_at(self, node: int) -> Frame:
        return self.frames[self.frame[node]]

    def path(self, node: int) -> list[int]:
        nodes = []
        while node >= 0:
            nodes.append(node)
            node = self.parent[node]
        return nodes[::-1]

    def names(self, node: int) -> tuple[Frame, ...]:
        """The frames from the root (left out) to the node, by which a selection is remembered."""
        return tuple(map(self.frame_at, self.path(node)[1:]))

    def find(self, names: tuple[Frame, ...]) -> int:
        """Find the node with this path, though frames in it may have come or gone."""
        node = ROOT
        for frame in names:
            nodes = [child for child in self.children(node) if self.frame_at(child) == frame]
            if not nodes and frame in self.frames:
                wanted = self.frames.index(frame)
                below = range(node + 1, self.ends[node])
                nodes = [below_node for below_node in below if self.frame[below_node] == wanted]
            node = max(nodes, key=self.total.__getitem__, default=node)
        return node


def call_tree(
    groups: Groups,
    table: StackTable,
    hides: Callable[[Frame], bool] = lambda frame: False,
    reverse: bool = False,
    raw: bool = False,
) -> CallTree:
    """Make the tree of folds, each under a node with its name (none for ``""``).

    The time of frames that are left out counts for their callers. ``reverse`` puts the leaves of
    stacks first, and their callers under them. With ``raw`` frames are as the table knows them,
    without the names that objects have for users.
    """
    names = {name: Frame(safe_text(name), "", FrameKind.GROUP) for name in groups if name}
    # All stacks are joined and translated at once; then each is cut out.
    packed = [table.packed(stack) for counts in groups.values() for stack in counts]
    frame_ids = array(FRAME_CODE, b"".join(packed))
    used = set(frame_ids)
    by_id = {f: table.frame(f) if raw else table.display_frame(table.frame(f)) for f in used}
    in_order = attrgetter("symbol", "object", "file", "line", "kind")
    frames = sorted({*by_id.values(), *names.values()}, key=in_order)
    index_of = {frame: index for index, frame in enumerate(frames)}
    # A list by frame id is twice as fast as a dict, and half a million frames are looked up.
    letter = [""] * (max(used, default=0) + 1)
    hides_any = False
    for frame_id, frame in by_id.items():
        is_hidden = hides(frame)
        hides_any = hides_any or is_hidden
        letter[frame_id] = _LEFT_OUT if is_hidden else chr(index_of[frame])
    letters = "".join(map(letter.__getitem__, frame_ids))
    ends = accumulate(len(stack) // frame_ids.itemsize for stack in packed)
    paths: list[tuple[str, int]] = []
    start = 0
    for name, counts in groups.items():
        prefix = chr(index_of[names[name]]) if name else ""
        for weight, end in zip(counts.values(), ends, strict=False):
            path = letters[start:end]
            start = end
            if hides_any:
                path = path.replace(_LEFT_OUT, "")
            paths.append((prefix + (path[::-1] if reverse else path), weight))
    paths.sort()
    return _build_tree([*frames, Frame("all", "", FrameKind.GROUP)], paths)


def _build_tree(frames: list[Frame], paths: list[tuple[str, int]]) -> CallTree:
    """Make the tree of sorted texts, in which each letter is the index of a frame."""
    new_letters: list[str] = []
    depth, own = [0], [0]
    previous = ""
    for path, weight in paths:
        if path == previous:
            own[-1] += weight
            continue
        size = len(path)
        if previous.startswith(callers := path[:-1]):
            # Most stacks differ from their neighbour in the last frame only.
            new_letters.append(path[-1])
            depth.append(size)
        else:
            shared = _common_length(previous, callers)
            new_letters.append(path[shared:])
            depth += range(shared + 1, size + 1)
            own += repeat(0, size - shared - 1)
        own.append(weight)
        previous = path
    return CallTree(
        frames, [len(frames) - 1, *map(ord, "".join(new_letters))], depth, own, _totals(depth, own)
    )


def _totals(depth: list[int], own: list[int]) -> list[int]:
    total = own.copy()
    # From the last node to the root: the weight of the children seen so far, by their depth.
    weight_below = [0] * (max(depth) + 2)
    for node in range(len(total) - 1, -1, -1):
        level = depth[node]
        if weight := weight_below[level + 1]:
            weight_below[level + 1] = 0
            weight += total[node]
            total[node] = weight
            weight_below[level] += weight
        else:
            weight_below[level] += total[node]
    return total


def _common_length(left: str, right: str) -> int:
    """The length of the common prefix.

    Neighbours mostly differ near their end: the search begins there, in growing steps, and then
    halves the last step.
    """
    low = high = min(len(left), len(right))
    step = 1
    while left[:low] != right[:low]:
        high = low - 1
        low = max(0, low - step)
        step *= 2
    while low < high:
        middle = (low + high + 1) >> 1
        if left[low:middle] == right[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low
