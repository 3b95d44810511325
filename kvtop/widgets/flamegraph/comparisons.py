"""What the differential flamegraph can compare, and the samples of both sides.

``pairs`` lists the choices: a baseline or another time with now, followers with the leader, one
target with another. ``difference`` folds the samples of one of them.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

from kvtop.analysis.app_frames import own_stacks
from kvtop.analysis.merge_stacks import named_fold
from kvtop.events import Role
from kvtop.profile.diff import Normalise, Side
from kvtop.profile.ring import Filter, GroupKey, SampleRing
from kvtop.profile.scope import Scope
from kvtop.profile.stacks import HeldStacks, StackTable
from kvtop.profile.tree import TreeOptions
from kvtop.state.run_state import Store
from kvtop.util.formatting import clock
from kvtop.util.immutable import immutable
from kvtop.util.sanitize import safe_text
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.viewer import RunViewer


class Baseline:
    """The samples that are shown, put aside with their stacks until ``let_go``."""

    def __init__(self, viewer: RunViewer) -> None:
        store = viewer.store
        self.side = _named_side(viewer, FlamegraphSide(label=viewer.label)).side
        until = viewer.scope.bounds(store.newest)[1] or store.newest
        whose = "" if viewer.label is None else f" of {safe_text(viewer.label)}"
        self.text = clock(store.wall(until)) + whose
        self.let_go = HeldStacks(store.table, self.side.counts).let_go


@immutable
class FlamegraphSide:
    """One side of a pair: the samples of the time shown, of a role or a target alone if given."""

    role: Role | None = None
    label: str | None = None
    baseline: bool = False
    """The baseline instead."""
    rest: bool = False
    """The samples of all other times instead."""


@immutable
class FlamegraphPair:
    before: FlamegraphSide
    after: FlamegraphSide


def pairs(
    store: Store, baseline: bool, scope: Scope, label: str | None = None
) -> list[FlamegraphPair]:
    """The pairs that can be compared now, in the order in which the key offers them."""
    ring, shown = store.ring, FlamegraphSide(label=label)
    pairs = [FlamegraphPair(FlamegraphSide(baseline=True), shown)] if baseline else []
    has_rest = covered(ring, scope, ring.last_time) < _held_seconds(ring, ring.last_time)
    rest = [FlamegraphPair(replace(shown, rest=True), shown)] if has_rest else []
    if scope.range is not None:
        pairs += rest
    roles = {origin.role for origin in ring.origins}
    if {Role.LEADER, Role.FOLLOWER} <= roles:
        pairs.append(
            FlamegraphPair(FlamegraphSide(role=Role.FOLLOWER), FlamegraphSide(role=Role.LEADER))
        )
    if scope.range is None:
        pairs += rest
    targets = [t.label for t in store.targets.values() if t.role is not Role.CLIENT]
    for before, after in combinations(sorted(targets)[:8], 2):
        pairs.append(FlamegraphPair(FlamegraphSide(label=before), FlamegraphSide(label=after)))
    return pairs


def _held_seconds(ring: SampleRing, until: float | None) -> float:
    return 0.0 if ring.first_time is None or until is None else until - ring.first_time


@immutable
class NamedSide:
    """A side and its name; ``remark`` says how its figures have to be read."""

    side: Side
    name: str
    remark: str = ""


@immutable
class Difference:
    """What the differential flamegraph shows, to be saved; ``caption`` is all of it in one line."""

    before: NamedSide
    after: NamedSide
    normalise: Normalise
    time_text: str
    caption: str
    options: TreeOptions


def difference(viewer: RunViewer, pair: FlamegraphPair, options: TreeOptions) -> Difference:
    """Fold both sides of a pair; ``options`` are how the graph shows them."""
    before, after = (_named_side(viewer, part) for part in (pair.before, pair.after))
    if not viewer.scope.everything:
        before, after = (_without_libraries(viewer.store.table, side) for side in (before, after))
    names = " → ".join(f"{one.name} ({one.side.weight:,} samples)" for one in (before, after))
    shown_time = time_text(viewer.store, viewer.scope)
    caption = " · ".join(filter(None, (names, shown_time, before.remark, after.remark)))
    return Difference(before, after, "share", shown_time, safe_text(caption), options)


def _without_libraries(table: StackTable, named: NamedSide) -> NamedSide:
    counts = own_stacks(table).fold(named.side.counts)
    return replace(named, side=replace(named.side, counts=counts))


def _named_side(viewer: RunViewer, part: FlamegraphSide) -> NamedSide:
    store, scope = viewer.store, viewer.scope
    if part.baseline and viewer.baseline is not None:
        return NamedSide(viewer.baseline.side, f"baseline {viewer.baseline.text}")
    wanted = scope.filter(store.newest, part.label)
    seconds = covered(store.ring, scope, store.newest)
    if part.rest:
        return _rest(store, wanted, seconds, scope.range is not None)
    if part.role is Role.FOLLOWER:
        return _followers(store, wanted, seconds)
    if part.role is not None:
        wanted, name = replace(wanted, roles=frozenset((part.role,))), part.role.value
    elif part.label is not None:
        name = safe_text(part.label)
    else:
        name = "now" if scope.range is None else "selected"
    return NamedSide(Side(_fold(store, wanted), seconds), name)


def _fold(store: Store, wanted: Filter) -> dict[int, int]:
    return named_fold(store.ring, store.spied, wanted).counts


def covered(ring: SampleRing, scope: Scope, until: float | None) -> float:
    """Seconds of a scope for which there are samples, from the first that the ring holds on."""
    start, end = scope.bounds(until)
    first, last = ring.first_time, ring.last_time
    if start is None or end is None or first is None or last is None:
        return 0.0
    return max(0.0, min(end, last) - max(start, first))


def _followers(store: Store, wanted: Filter, seconds: float) -> NamedSide:
    """All followers; three that ran for 10 seconds cover 30, so that their mean is compared."""
    wanted = replace(wanted, roles=frozenset((Role.FOLLOWER,)))
    counts = _fold(store, wanted)
    followers = store.ring.fold_by(wanted, GroupKey.LABEL)
    leaders = store.ring.fold_by(replace(wanted, roles=frozenset((Role.LEADER,))), GroupKey.LABEL)
    if followers.keys() & leaders.keys():
        # How long each node followed is not known, so that no mean of them can be made.
        side = Side(counts, seconds)
        return NamedSide(side, "followers together", "the leader changed meanwhile")
    number = max(1, len(followers))
    name = "follower" if number == 1 else f"mean of {number} followers"
    return NamedSide(Side(counts, seconds * number), name)


def _rest(store: Store, shown: Filter, seconds: float, has_range: bool) -> NamedSide:
    """All samples that are held but those of the time shown, which covers ``seconds``.

    For a range that was chosen these are the times before and after it, for "now" those before.
    """
    ring, last = store.ring, store.ring.last_time if has_range else shown.end
    counts = _fold(store, replace(shown, start=None, end=None if has_range else shown.end))
    for stack, samples in _fold(store, shown).items():
        counts[stack] = counts.get(stack, 0) - samples
    counts = {stack: samples for stack, samples in counts.items() if samples > 0}
    side = Side(counts, max(0.0, _held_seconds(ring, last) - seconds))
    return NamedSide(side, "the rest" if has_range else "before")
