"""The flamegraph screen of a live or replayed run: CPU, wall-clock or off-CPU time.

It shows a snapshot, which stays still, or follows the newest samples. While two times, roles or
targets are compared, a differential flamegraph takes the whole screen.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from functools import partial
from typing import ClassVar, override

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.functions.tables import listed_symbols
from kvtop.analysis.profiles import Measure, profile_of
from kvtop.analysis.services import default_split, grouped
from kvtop.analysis.wall_profile import WaitOptions, with_pools_merged
from kvtop.app.screens.flamegraph_base import GraphScreen
from kvtop.app.screens.function import FunctionScreen
from kvtop.model.events import Health
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.model import Split
from kvtop.model.profile.scope import Scope, to_milliseconds
from kvtop.model.profile.tree import ROOT, Groups
from kvtop.util.formatting import plural
from kvtop.util.sanitize import safe_text
from kvtop.widgets.flamegraph.baseline import Baseline
from kvtop.widgets.flamegraph.comparisons import (
    FlameDifference,
    ProfilePair,
    available_comparisons,
    compare,
)
from kvtop.widgets.flamegraph.diff import DiffGraph
from kvtop.widgets.flamegraph.snapshot import FlameSnapshot
from kvtop.widgets.flamegraph.widget import Flamegraph
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.keys import Key
from kvtop.widgets.samples import diagnosed_function, location


class Clock(StrEnum):
    """The kind of time that frame widths stand for."""

    CPU = "CPU"
    WALL = "wall clock"
    OFF_CPU = "off-CPU"

    @property
    def next(self) -> Clock:
        """The next clock in the cycle of CPU, wall-clock and off-CPU time."""
        clocks = list(Clock)
        return clocks[(clocks.index(self) + 1) % len(clocks)]


_CLOCK_OF_SCREEN_NAME = {"waits": Clock.OFF_CPU, "all_time": Clock.WALL}
_GROUPING_NAMES = {
    Split.NONE: "",
    Split.ROLE: "by role",
    Split.COMMAND: "by process",
    Split.THREAD: "by thread",
}
_MIN_NEW_SHARE_OF_WINDOW = 1 / 200
"""Fraction of the time window that must be new data before a live flamegraph is rebuilt. Less would
not visibly change the graph, and summing ten minutes of waits takes 0.1 s."""


class NativeGraph(Flamegraph):
    """A flamegraph of perf's native stacks, for threads whose main graph shows runtime frames.

    perf and the runtime sampler run at different moments, so it is unknown which native stack
    belongs under which Python frame. The native stacks therefore get a separate graph.
    """

    NAME = "Native and kernel frames of the same threads"

    @property
    @override
    def footer_height(self) -> int:
        return 1


class FlamegraphScreen(GraphScreen):
    """The screen that shows a run's flamegraph.

    While it shows waits, kvtop samples them at a higher rate.
    """

    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("L", "toggle_live", "Follow new samples, or go back to the snapshot", "live", rank=2),
        Key("v", "next_clock", "Switch between CPU, wall-clock and off-CPU time", "clock", rank=3),
        *GraphScreen.KEYS,
        Key("b", "set_baseline", "Use these samples as the baseline for comparisons",
            "baseline", rank=1),
        Key("d", "compare", "Compare with the baseline, an earlier time or another process",
            "compare", rank=1),
        Key("", "idle", "Include or exclude idle waits, such as event loops without work"),
        Key("", "wakers", "Show which thread ended each wait (needs root)"),
    )  # fmt: skip
    viewer: RunViewer

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.clock = Clock.CPU
        self.is_live = False
        self.snapshot = FlameSnapshot(viewer)
        """The samples on display."""
        self._set_aside: FlameSnapshot | None = None
        """The user's snapshot, saved while the view is live so that it can be restored."""
        self.grouping = default_split(self.state)
        self.native = NativeGraph(self.state.table, id="native")
        self.diff = DiffGraph(self.state.table, id="difference")
        for graph in self.native, self.diff:
            graph.display = False
            graph.locate = partial(location, viewer, detailed=True)
        self.comparison: ProfilePair | None = None
        self.difference: FlameDifference | None = None
        """The samples of the two profiles that are being compared, or None without a comparison."""
        self._includes_idle = False
        self._shows_wakers = False
        self._seen_revision: object = None
        self._seen_renames = self.state.table.rename_count

    @override
    def on_mount(self) -> None:
        self._set_default_order()

    def _set_default_order(self) -> None:
        # Every wait ends in the scheduler, so self time would say nothing about off-CPU time.
        self.functions.order_by("total" if self.clock is Clock.OFF_CPU else "self")

    @override
    def forget(self) -> None:
        """Drop the screen's data and snapshots, and stop the faster sampling of waits."""
        self.comparison = self.difference = None
        self.flamegraph.display, self.diff.display = True, False
        super().forget()
        self.grouping = default_split(self.state)
        self._includes_idle = self._shows_wakers = False
        self._seen_revision = None
        self._drop_set_aside()
        self._take_snapshot()  # A new snapshot holds no stacks until it is read.
        self.viewer.follow_waits(False)

    @property
    @override
    def graphs(self) -> list[Flamegraph]:
        return [self.diff, self.flamegraph, self.native]

    @property
    @override
    def has_tables(self) -> bool:
        return self.comparison is None and super().has_tables

    def show_newest(self, clock: Clock) -> None:
        """Show the newest samples: a still snapshot for CPU time, or else a live graph."""
        self.is_live = clock is not Clock.CPU
        self._drop_set_aside()
        self._take_snapshot()
        self._set_clock(clock)

    def _set_clock(self, clock: Clock) -> None:
        self.clock = clock
        self.viewer.follow_waits(clock is not Clock.CPU)
        if self.is_mounted:
            self._end_comparison()
            self._set_default_order()
            self.rebuild()

    @override
    def open_function(self, function: Frame) -> None:
        snapshot = None if self.is_live else self.snapshot
        self.viewer.push_screen(FunctionScreen(self.viewer, function, snapshot))

    # Data

    @override
    def on_scope_changed(self) -> None:
        self._drop_set_aside()
        self._take_snapshot()
        self.rebuild()

    def _drop_set_aside(self) -> None:
        if self._set_aside is not None:
            self._set_aside.release()
            self._set_aside = None

    def _take_snapshot(self) -> None:
        self.snapshot.release()
        self.snapshot = FlameSnapshot(self.viewer)

    @override
    def refresh_data(self) -> None:
        state = self.state
        # The user changed the selection on another screen.
        if not self.snapshot.matches(self.viewer):
            self.on_scope_changed()
            return
        if not self.is_live:
            if state.table.rename_count != self._seen_renames:  # Symbols that were resolved late.
                self.rebuild()
            return
        revision = (
            state.newest,
            state.sample_revision,
            state.health("off_cpu"),
            state.table.rename_count,
        )
        if revision == self._seen_revision:
            return
        new_seconds = state.newest - self.snapshot.taken_at
        if 0 < new_seconds < _MIN_NEW_SHARE_OF_WINDOW * self.viewer.scope.window:
            return
        self._seen_revision = revision
        if self.is_live:
            self._take_snapshot()
        self._update_graphs()
        self.arrange_panes(may_shrink=False)

    @override
    def rebuild(self) -> None:
        self._update_graphs()
        self.arrange_panes()

    def _update_graphs(self) -> None:
        self._seen_renames = self.state.table.rename_count
        if self.comparison is not None:
            options = self.diff.state.options
            self.difference = diff = compare(self.viewer, self.snapshot, self.comparison, options)
            # Keep the stacks for saving.
            self._held.pin([*diff.before.side.counts, *diff.after.side.counts])
            before, after = diff.drawn_sides(self.state.table)
            self.diff.hides_frames = not diff.all_frames
            self.diff.state.set_untrimmed({} if diff.all_frames else {"": diff.after.side.counts})
            self.diff.set_sides(before, after, diff.caption)
            self.show_hints()
            return
        groups, native_groups = self._groups()
        if self.clock is Clock.CPU and not any(groups.values()):
            self.is_live = True  # An empty snapshot would stay empty.
        self.set_visible(self.native, any(native_groups.values()))
        if self.graph is self.native and not self.native.display:
            self.activate(self.flamegraph)
            self.flamegraph.focus()
        self.flamegraph.unit = "samples" if self.clock is Clock.CPU else "ms"
        self.flamegraph.empty_message = self._empty_message()
        self.flamegraph.set_title(f"Flamegraph · {self.clock} · {self._mode_text()}")
        if (diagnosis := self.viewer.session.recent_diagnosis(self.viewer.scope)) is not None:
            self.flamegraph.diagnosed = diagnosed_function(diagnosis)
        self.show_groups(self.flamegraph, groups, self._caption())
        self.show_groups(self.native, native_groups, ["sampled separately from the frames above"])

    @override
    def function_rows(self) -> list[AppFunction]:
        shows_symbols = self.viewer.scope.all_frames or self.graph is self.native
        if shows_symbols and self.clock is Clock.CPU:
            # Without perf, there are only the runtime's stacks.
            counts = self.snapshot.profile(Measure.NATIVE).counts or self.raw_counts
            return listed_symbols(self.state.table, counts)
        return super().function_rows()

    def _groups(self) -> tuple[Groups, Groups]:
        """Return the stacks of the main graph and of the native graph.

        Waits have no native graph: once a runtime's sampler reports a thread, kvtop no longer reads
        the native stacks of its waits.
        """
        if self.clock is not Clock.CPU:
            return self._wait_groups(self.grouping), {}
        cpu = self.snapshot.cpu
        native_groups: Groups = {}
        if cpu.runtime.share and self.viewer.scope.all_frames:
            native = self.snapshot.profile(Measure.NATIVE)
            native_groups = grouped(self.state, native, self.grouping)
        return grouped(self.state, cpu, self.grouping), native_groups

    def _wait_groups(self, grouping: Split) -> Groups:
        measure = Measure.WAIT if self.clock is Clock.OFF_CPU else Measure.WALL
        options = WaitOptions(self._includes_idle, self._shows_wakers)
        window = self.snapshot.wait_scope.filter(None, self.viewer.label)
        profile = profile_of(self.state, window, measure, waits=options)
        if grouping is Split.THREAD:
            profile = with_pools_merged(profile)
        groups = grouped(self.state, profile, grouping)
        return {name: to_milliseconds(counts) for name, counts in groups.items()}

    @property
    def shown_scope(self) -> Scope:
        """The fixed time range that the main graph shows."""
        return self.snapshot.scope if self.clock is Clock.CPU else self.snapshot.wait_scope

    def counts(self) -> Mapping[int, int]:
        """Return the main graph's weights by stack ID, ungrouped and including hidden frames."""
        if self.clock is Clock.CPU:
            return self.snapshot.cpu.counts
        return self._wait_groups(Split.NONE).get("", {})

    # Text

    def _mode_text(self) -> str:
        if self.viewer.scope.range is not None:
            return "fixed time range"
        if self.is_live:
            return "stale" if self.state.has_stale_samples else "live"
        return self.snapshot.title

    def _caption(self) -> list[str]:
        label = self.viewer.label
        grouping = _GROUPING_NAMES[self.grouping]
        if self.state.info.is_machine and self.grouping is Split.COMMAND:
            grouping = "by service"
        shows_idle = self._includes_idle and self.clock is not Clock.CPU
        return [
            self.snapshot.window_text
            if self.clock is Clock.CPU
            else self.snapshot.wait_window_text,
            "" if label is None else f"only {label}",
            grouping,
            "including idle waits" if shows_idle else "",
            "" if self.clock is Clock.CPU else self._unobserved_note(),
        ]

    def _unobserved_note(self) -> str:
        return self.viewer.session.diagnosis(self.viewer.scope).breakdown.unobserved_note

    def _empty_message(self) -> str:
        status = self.state.health("perf_record" if self.clock is Clock.CPU else "off_cpu")
        if status.health is Health.UNAVAILABLE:
            return safe_text(status.reason, 400)
        if self.clock is Clock.CPU:
            return ""
        if not self.state.threads.processes:
            return "No thread has been observed yet."
        if self._includes_idle:
            return ""
        return "All waits were idle. To include them, press ? and type idle."

    @override
    def footer_overrides(self) -> dict[str, str]:
        words = super().footer_overrides()
        words |= {"L": "snapshot" if self.is_live else "live", "v": self.clock.next.value}
        words |= {"f": "new snapshot" if self.clock is Clock.CPU else "CPU snapshot", "w": ""}
        if not self.is_live:
            words["space"] = ""
        if self.comparison is not None:
            words["d"] = "next comparison" if len(self._comparisons()) > 1 else ""
        return words

    @override
    def _offers(self, node: object, key: Key) -> bool:
        if node is self and not self._is_applicable(key.action):
            return False
        return super()._offers(node, key)

    def _is_applicable(self, action: str) -> bool:
        if action in ("idle", "wakers"):
            return self.clock is not Clock.CPU
        if action == "compare":
            return self.clock is Clock.CPU and bool(self._comparisons())
        if action == "set_baseline":
            return self.clock is Clock.CPU
        if action == "toggle_live":
            return self.comparison is None and self.viewer.scope.range is None
        if action == "group":
            return self.comparison is None and bool(self.graph.state.tree.total[ROOT])
        return True

    # Keys

    @override
    def action_toggle_all_frames(self) -> None:
        super().action_toggle_all_frames()
        if self.native.display:
            # The table now lists the native graph's functions, so only that graph can share its
            # selection.
            self.set_focus(self.native)

    def action_toggle_live(self) -> None:
        """Switch between following live data and a still snapshot."""
        if not self._is_applicable("toggle_live"):
            return
        self.is_live = not self.is_live
        if self.is_live:
            self._set_aside, self.snapshot = self.snapshot, FlameSnapshot(self.viewer)
        elif self._set_aside is not None:
            self.snapshot.release()
            self.snapshot = self._set_aside
            self._set_aside = None
        self.rebuild()

    def action_next_clock(self) -> None:
        """Switch between CPU time, wall-clock time and off-CPU time, of the same time window."""
        self._set_clock(self.clock.next)

    def action_group(self) -> None:
        """Switch to the next way of grouping the stacks."""
        groupings = list(_GROUPING_NAMES)
        if not self.state.info.has_cluster:
            groupings.remove(Split.ROLE)
        self.grouping = groupings[(groupings.index(self.grouping) + 1) % len(groupings)]
        self.rebuild()

    def action_idle(self) -> None:
        """Include or exclude the time in which threads were idle."""
        self._includes_idle = not self._includes_idle
        self.rebuild()

    def action_wakers(self) -> None:
        """Show or hide the threads that ended the waits."""
        self._shows_wakers = not self._shows_wakers
        self.rebuild()

    # Comparisons

    def _comparisons(self) -> list[ProfilePair]:
        viewer = self.viewer
        has_baseline = viewer.baseline is not None
        return available_comparisons(self.state, has_baseline, viewer.scope, viewer.label)

    def action_set_baseline(self) -> None:
        """Keep the current samples to compare later ones with."""
        if self.clock is not Clock.CPU:
            self.notify("Only CPU samples can be compared.", severity="warning")
            return
        if not self.snapshot.cpu.counts:
            self.notify("There are no samples to use as a baseline.", severity="warning")
            return
        if self.viewer.baseline is not None:
            self.viewer.baseline.release()
        baseline = Baseline(
            self.state, self.snapshot.cpu.counts, self.snapshot.scope, self.viewer.label
        )
        self.viewer.baseline = baseline
        samples = plural(baseline.side.weight, "sample")
        text = f"Baseline: {samples} up to {baseline.description}. "
        text += "Take a later snapshot with f, and press d to compare."
        self.notify(text, timeout=4, markup=False)
        self.show_hints()

    def action_compare(self) -> None:
        """Switch to the next available comparison of CPU samples.

        There are four kinds: baseline vs. current samples, outside vs. inside the time window,
        followers vs. leader, and one process vs. another.
        """
        if self.clock is not Clock.CPU:
            self.notify("Only CPU samples can be compared.", severity="warning")
            return
        comparisons = self._comparisons()
        if not comparisons:
            self.notify("Nothing to compare yet. Press b to set a baseline.")
            return
        self.app.clear_notifications()  # Notifications would cover the footer of the graph.
        index = comparisons.index(self.comparison) + 1 if self.comparison in comparisons else 0
        self.comparison = comparisons[index % len(comparisons)]
        self.set_visible(self.diff, True)
        self.flamegraph.display = self.native.display = False
        self.activate(self.diff)
        self.diff.focus()
        self.rebuild()

    def _end_comparison(self) -> None:
        if self.comparison is None:
            return
        self.comparison = self.difference = None
        self.flamegraph.display = True
        self.diff.display = False
        self.activate(self.flamegraph)
        self.flamegraph.focus()

    @override
    def leave(self) -> None:
        if self.comparison is None:
            self.dismiss()
        else:
            self._end_comparison()
            self.rebuild()


def show(viewer: RunViewer, name: str) -> None:
    """Open the flamegraph screen, or return to the open one, and show the newest samples.

    ``name`` selects the kind of time: off-CPU for "waits", wall-clock for "all_time", and otherwise
    CPU.
    """
    viewer.open_kept(FlamegraphScreen).show_newest(_CLOCK_OF_SCREEN_NAME.get(name, Clock.CPU))
