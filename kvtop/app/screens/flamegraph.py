"""The flamegraph: of CPU time, of all time or of waits; by kind of work; against another time.

``rebuild`` folds the samples of the shown time into groups of stacks and gives them to the widget
`Flamegraph`, which draws the boxes. A key changes a setting and rebuilds. While two times, roles or
targets are compared, the widget `DiffGraph` is in its place.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar, Literal

from textual.app import ComposeResult
from textual.content import Content

from kvtop.analysis.merge_stacks import named_fold
from kvtop.analysis.trim_stacks import trimmer_for
from kvtop.analysis.wall_time.breakdown import Accountant
from kvtop.app.screens.base import ProfileScreen
from kvtop.config.layer_rules import load_rules
from kvtop.events import Health
from kvtop.profile.layers import Layers
from kvtop.profile.ring import Filter, GroupKey, grouped
from kvtop.profile.scope import milliseconds
from kvtop.profile.tree import Groups, ViewOptions
from kvtop.util.formatting import amount
from kvtop.util.sanitize import safe_text
from kvtop.widgets.dialogs import PromptScreen
from kvtop.widgets.flamegraph.comparisons import (
    Baseline,
    Difference,
    FlamegraphPair,
    difference,
    pairs,
)
from kvtop.widgets.flamegraph.diff import DiffGraph
from kvtop.widgets.flamegraph.widget import Flamegraph
from kvtop.widgets.key_bar import KeyBar
from kvtop.widgets.keys import Key
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.viewer import RunViewer, Viewer

Clock = Literal["CPU", "all time", "waits"]
CLOCKS: tuple[Clock, ...] = ("CPU", "all time", "waits")
_GROUPINGS = {
    None: "",
    GroupKey.LABEL: "by process",
    GroupKey.THREAD: "by thread",
    GroupKey.HOST: "by host",
    GroupKey.ROLE: "by role",
}
_MIN_NEW_PART_TO_REDRAW = 1 / 200
"""Fold again only if so much of the time shown is new: less would not move a box by a character,
and the waits of ten minutes take a tenth of a second to add up."""


class GraphScreen(ProfileScreen):
    """A flamegraph of what ``_groups`` returns: stacks with their weights, in groups by name."""

    WORDS: ClassVar[dict[str, str]] = {"enter": "zoom", "f": ""}
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("g", "group", "group by process, thread, role, or not at all", "group", rank=1),
        Key("a", "everything", "all code, also libraries, C and kernel; or the program's alone",
            "all code", rank=1),
    )  # fmt: skip
    DEFAULT_CSS = "GraphScreen > Flamegraph { height: 1fr; }"

    def __init__(self, viewer: Viewer) -> None:
        super().__init__(viewer)
        self.flamegraph = Flamegraph(self.store.table, id="flamegraph")
        self.grouping: GroupKey | None = None

    def compose(self) -> ComposeResult:
        yield self.flamegraph
        yield KeyBar()

    def on_mount(self) -> None:
        self.graph.focus()
        self.rebuild()

    @property
    def graph(self) -> Flamegraph:
        """The widget that is seen, to which the keys go."""
        return self.flamegraph

    def _groups(self) -> Groups:
        raise NotImplementedError

    def _caption(self) -> list[str]:
        raise NotImplementedError

    def shown(self) -> ViewOptions:
        return ViewOptions(self._groups(), self.flamegraph.state.options)

    def on_scope_changed(self) -> None:
        self.rebuild()

    def rebuild(self) -> None:
        groups = self._groups()
        weight = sum(sum(counts.values()) for counts in groups.values())
        parts = [amount(weight, self.flamegraph.unit), *self._caption()]
        caption = safe_text(" · ".join(filter(None, parts)))
        self.flamegraph.set_groups(groups, caption)

    def look_closer(self) -> None:
        self.graph.look_closer()

    def back(self) -> None:
        """End the search, else zoom out, else leave."""
        if self.graph.state.pattern is not None:
            self.graph.search(None)
        elif not self.graph.zoom_out():
            self.leave()

    def leave(self) -> None:
        self.dismiss()

    def search(self) -> None:
        graph = self.graph

        def done(text: str | None) -> None:
            if text:
                graph.action_match(1)

        self.app.push_screen(PromptScreen("Search", graph.state.pattern, graph.search), done)

    def on_flamegraph_source_requested(self, event: Flamegraph.SourceRequested) -> None:
        self.viewer.show_function(event.frame)

    def action_everything(self) -> None:
        self.viewer.scope = replace(self.viewer.scope, everything=not self.viewer.scope.everything)
        self.rebuild()


class FlamegraphScreen(GraphScreen):
    """The flamegraph of a run. Waits are recorded while they are shown.

    While ``pair`` is set, it is compared, and ``compared`` has the samples of both sides.
    """

    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("v", "clock", "CPU time, all time, or waits alone", "CPU, all time, waits", rank=1),
        Key("d", "compare", "difference: with the baseline or the time before, leader, processes",
            "difference", rank=1),
        Key("b", "baseline", "make what is shown the baseline of the difference"),
        Key("c", "work", "by kind of work: network, locks, memory ...", "kind of work", rank=2),
        *GraphScreen.KEYS,
        Key("", "idle", "show idle waits as well: event loops, workers without work"),
        Key("", "wakers", "record who ends the waits (needs root)"),
    )  # fmt: skip
    viewer: RunViewer

    def __init__(self, viewer: RunViewer, clock: Clock = "CPU") -> None:
        super().__init__(viewer)
        self.clock: Clock = clock
        self.diff = DiffGraph(self.store.table, id="difference")
        self.pair: FlamegraphPair | None = None
        self.compared: Difference | None = None
        self._layers = Layers(self.store.table, load_rules(viewer.session.config.layers))
        self._accountant = Accountant(self.store)
        self._with_idle = self._with_wakers = False
        self._drawn_revision: object = None
        self._drawn_until = 0.0

    def compose(self) -> ComposeResult:
        yield self.diff
        yield from super().compose()

    def on_mount(self) -> None:
        self.diff.display = False

    def on_unmount(self) -> None:
        if self._with_wakers:
            self.viewer.session.collectors.follow_wakers(False)
        self.viewer.follow_waits(False)

    @property
    def graph(self) -> Flamegraph:
        return self.diff if self.pair is not None else self.flamegraph

    def set_clock(self, clock: Clock) -> None:
        self.clock = clock
        self._leave_difference()
        self.viewer.follow_waits(clock != "CPU")
        self.rebuild()

    # Data

    def refresh_data(self) -> None:
        revision = self.store.newest, self.store.health("off_cpu"), self.store.table.renamed
        new_seconds = self.store.newest - self._drawn_until
        has_little_new = 0 < new_seconds < _MIN_NEW_PART_TO_REDRAW * self.viewer.scope.window
        if revision != self._drawn_revision and not has_little_new:
            self.rebuild()
            self._drawn_revision = revision

    def rebuild(self) -> None:
        self._drawn_until = self.store.newest
        self.flamegraph.unit = "samples" if self.clock == "CPU" else "ms"
        self.flamegraph.empty_message = self._why_empty()
        if self.pair is not None:
            self._compare(self.pair)
        super().rebuild()
        names = ((f" {name} ", "reverse" if name == self.clock else "") for name in CLOCKS)
        self.flamegraph.border_title = Content.assemble("Flamegraph:", *names)

    def _groups(self) -> Groups:
        """Stacks with all code, or else with the program's own functions alone."""
        scope, by_layer = self.viewer.scope, self.flamegraph.color_by_layer
        grouping = None if by_layer else self.grouping
        chosen = scope.filter(self.store.newest, self.viewer.label)
        if self.clock == "CPU":
            groups = self._cpu_groups(chosen, grouping)
        else:
            groups = self._wait_groups(chosen, grouping, native=scope.everything)
        if by_layer:
            groups = self._by_layer(groups.get("", {}))
        trimmer = trimmer_for(self.store.table)
        groups = {name: trimmer.trim(counts, scope.everything) for name, counts in groups.items()}
        return {name: counts for name, counts in groups.items() if counts} or {"": {}}

    def _cpu_groups(self, chosen: Filter, grouping: GroupKey | None) -> Groups:
        """Samples on the CPU: as perf took them if all code is shown, else with Python's functions,
        which perf may not know, by name."""
        ring, spied = self.store.ring, self.store.spied
        if self.viewer.scope.everything:
            return ring.fold_by(chosen, grouping) if grouping else {"": ring.fold(chosen)}
        named = named_fold(ring, spied, chosen)
        return grouped(named.threads, grouping) if grouping else {"": named.counts}

    def _wait_groups(self, chosen: Filter, grouping: GroupKey | None, native: bool) -> Groups:
        """Milliseconds of waits, and for "all time" also of computing."""
        waits_only = self.clock == "waits"
        folds = self._accountant.folds(chosen, grouping, waits_only, self._with_idle, native=native)
        return {name: milliseconds(counts) for name, counts in folds.items()}

    def _by_layer(self, counts: Mapping[int, int]) -> dict[str, dict[int, int]]:
        """Group stacks by their kind of work: network, locks, memory ..."""
        groups: dict[str, dict[int, int]] = {}
        for stack, weight in counts.items():
            work = self._layers.layer(stack, self.clock == "waits")
            groups.setdefault(work, {})[stack] = weight
        return groups

    def counts(self) -> Mapping[int, int]:
        """What is shown, in one group and with all code."""
        chosen = self.viewer.scope.filter(self.store.newest, self.viewer.label)
        if self.clock == "CPU":
            return self.store.ring.fold(chosen)
        return self._wait_groups(chosen, None, native=True).get("", {})

    def _caption(self) -> list[str]:
        viewer = self.viewer
        return [
            time_text(self.store, viewer.scope),
            "" if viewer.label is None else f"only {viewer.label}",
            "by kind of work" if self.flamegraph.color_by_layer else _GROUPINGS[self.grouping],
            "all code" if viewer.scope.everything else "the program's functions",
            "idle waits too" if self.clock != "CPU" and self._with_idle else "",
        ]

    def _why_empty(self) -> str:
        """The reason why there can be no box; '' where there is merely none in this time."""
        name = "perf_record" if self.clock == "CPU" else "off_cpu"
        status = self.store.health(name)
        if status.health is Health.UNAVAILABLE:
            return safe_text(status.reason, 400)
        if self.clock == "CPU":
            return ""
        if status.health is Health.STARTING:
            return "recording: a wait is shown once it is over …"
        return "" if self._with_idle else "threads waited for work only; ? has idle waits"

    # Keys

    def action_clock(self) -> None:
        self.set_clock(CLOCKS[(CLOCKS.index(self.clock) + 1) % len(CLOCKS)])

    def action_group(self) -> None:
        info = self.store.info
        groupings = [
            key
            for key in _GROUPINGS
            if (key is not GroupKey.HOST or info.hosts)
            and (key is not GroupKey.ROLE or info.has_cluster)
        ]
        self.grouping = groupings[(groupings.index(self.grouping) + 1) % len(groupings)]
        self.rebuild()

    def action_work(self) -> None:
        self.flamegraph.color_by_layer = not self.flamegraph.color_by_layer
        self.flamegraph.restyle()
        self.rebuild()

    def action_idle(self) -> None:
        self._with_idle = not self._with_idle
        self.rebuild()

    def action_wakers(self) -> None:
        self._with_wakers = not self._with_wakers
        self.viewer.session.collectors.follow_wakers(self._with_wakers)
        text = "Who ends a wait is its last box from now on." if self._with_wakers else "No more."
        self.notify(text, timeout=4, markup=False)

    # The difference

    def action_baseline(self) -> None:
        if self.clock != "CPU":
            self.notify("Only samples on the CPU can be compared.", severity="warning")
            return
        before, new = self.viewer.baseline, Baseline(self.viewer)
        if not new.side.counts:
            self.notify("There are no samples to compare with.", severity="warning")
            return
        self.viewer.baseline = new
        if before is not None:
            before.let_go()
        text = f"Baseline: {new.side.weight:,} samples until {new.text}. d compares."
        self.notify(text, timeout=4, markup=False)

    def action_compare(self) -> None:
        """Compare the next pair: baseline or before and now, followers and leader, processes."""
        viewer = self.viewer
        all_pairs = pairs(self.store, viewer.baseline is not None, viewer.scope, viewer.label)
        if not all_pairs:
            self.notify("Nothing to compare yet: b makes what is shown the baseline.", markup=False)
            return
        self.app.clear_notifications()  # They would hide the figures.
        index = all_pairs.index(self.pair) + 1 if self.pair in all_pairs else 0
        self._compare(all_pairs[index % len(all_pairs)])
        self.flamegraph.display, self.diff.display = False, True
        self.diff.focus()

    def _compare(self, pair: FlamegraphPair) -> None:
        self.pair = pair
        self.compared = shown = difference(self.viewer, pair, self.diff.state.options)
        self.diff.set_sides(shown.before.side, shown.after.side, shown.caption)

    def _leave_difference(self) -> None:
        if self.pair is not None:
            self.pair = self.compared = None
            self.flamegraph.display, self.diff.display = True, False
            self.flamegraph.focus()

    def leave(self) -> None:
        if self.pair is not None:
            self._leave_difference()
        else:
            self.dismiss()


def show(viewer: RunViewer, name: str) -> None:
    """Open the flamegraph, or switch the one that is open."""
    clock: Clock = "waits" if name == "waits" else "all time" if name == "all_time" else "CPU"
    screen = viewer.opened(FlamegraphScreen)
    if screen is None:
        viewer.open_screen(FlamegraphScreen(viewer, clock))
        viewer.follow_waits(clock != "CPU")
    else:
        screen.set_clock(clock)
