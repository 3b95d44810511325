"""Shorten stacks to fit a pane of a few rows, so that those rows show where the time splits.

Two steps run, each only while the stacks are too deep. The first removes the trunk: the outermost
frames that nearly all samples share. The second removes pass-through frames, which spend nearly all
their time in one callee. Every remaining frame is still a true ancestor of the frames below it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain, pairwise

from msgspec import Struct

from kvtop.model.profile.categories import Category, category
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.stacks import StackTable, pack

_MIN_SHARE_TO_COLLAPSE = 0.9
_MIN_SHARE_TO_STAY_COLLAPSED = 0.75
"""Lower than the share to collapse, so that noise does not flip a live view between layouts."""
_MAX_CUT_OFF_SHARE = 0.05
"""The deepest stacks, up to this share of the samples, may be cut off at the bottom."""

_Stacks = list[tuple[Sequence[int], int]]
"""Frame IDs, outermost first, and the weight of each stack."""


class Compacted(Struct, frozen=True):
    """The shortened stack counts, and what was removed from them."""

    counts: dict[int, int]
    trunk: tuple[Frame, ...] = ()
    """The removed trunk, outermost frame first."""
    skipped_calls: frozenset[tuple[int, int]] = frozenset()
    """The (caller, callee) frame IDs whose caller was removed."""


def compact(
    table: StackTable, counts: Mapping[int, int], rows: int, previous: Compacted | None = None
) -> Compacted:
    """Shorten stacks toward ``rows`` frames. ``previous`` is the last result of a live view."""
    previous = previous or Compacted({})
    stacks: _Stacks = [(table.frames(stack), weight) for stack, weight in counts.items()]
    excess_rows = _typical_depth(stacks) - rows
    if excess_rows <= 0:
        return Compacted(dict(counts))
    trunk = _trunk(table, stacks, excess_rows, previous)
    if trunk:
        stacks = [(_without_prefix(frames, trunk), weight) for frames, weight in stacks]
    skipped_calls: frozenset[tuple[int, int]] = frozenset()
    if len(trunk) < excess_rows:
        skipped_calls = _pass_through_calls(table, stacks, previous)
    shortened = Counter[int]()
    for frames, weight in stacks:
        callers = [call[0] for call in pairwise(frames) if call not in skipped_calls]
        shortened[table.packed_id(pack([*callers, *frames[-1:]]))] += weight
    return Compacted(dict(shortened), tuple(map(table.frame, trunk)), skipped_calls)


def _typical_depth(stacks: _Stacks) -> int:
    """Return the number of rows that holds all stacks but the deepest few."""
    max_cut_off = _MAX_CUT_OFF_SHARE * sum(weight for _, weight in stacks)
    deeper = 0
    for frames, weight in sorted(stacks, key=lambda stack: -len(stack[0])):
        deeper += weight
        if deeper > max_cut_off:
            return len(frames)
    return 0


def _min_share(was_collapsed: bool) -> float:
    return _MIN_SHARE_TO_STAY_COLLAPSED if was_collapsed else _MIN_SHARE_TO_COLLAPSE


def _trunk(table: StackTable, stacks: _Stacks, max_length: int, previous: Compacted) -> list[int]:
    total = sum(weight for _, weight in stacks)
    trunk: list[int] = []
    for depth in range(max_length):
        # A leaf is where time is spent, so it is never part of the trunk.
        stacks = [(frames, weight) for frames, weight in stacks if len(frames) > depth + 1]
        weights = Counter[int]()
        for frames, weight in stacks:
            weights[frames[depth]] += weight
        if not weights:
            break
        frame, weight = weights.most_common(1)[0]
        if weight < total * _min_share(table.frame(frame) in previous.trunk):
            break
        trunk.append(frame)
        stacks = [(frames, weight) for frames, weight in stacks if frames[depth] == frame]
    return trunk


def _without_prefix(frames: Sequence[int], trunk: Sequence[int]) -> Sequence[int]:
    """Remove as much of the trunk as the stack starts with, but never its leaf."""
    shared = 0
    for frame, trunk_frame in zip(frames[:-1], trunk, strict=False):
        if frame != trunk_frame:
            break
        shared += 1
    return frames[shared:]


def _pass_through_calls(
    table: StackTable, stacks: _Stacks, previous: Compacted
) -> frozenset[tuple[int, int]]:
    """Find the calls that take nearly all the time of their caller."""
    call_weights: dict[tuple[int, int], int] = {}
    frame_weights = dict.fromkeys(chain.from_iterable(frames for frames, _ in stacks), 0)
    for frames, weight in stacks:
        for frame in frames:
            frame_weights[frame] += weight
        for call in pairwise(frames):
            call_weights[call] = call_weights.get(call, 0) + weight
    return frozenset(
        call
        for call, weight in call_weights.items()
        if weight >= frame_weights[call[0]] * _min_share(call in previous.skipped_calls)
        if _may_skip(table.frame(call[0]), table.frame(call[1]))
    )


def _may_skip(caller: Frame, callee: Frame) -> bool:
    """Keep the frames where the application calls a library, or a library calls the kernel."""
    return category(caller) in (category(callee), Category.UNSYMBOLIZED)
