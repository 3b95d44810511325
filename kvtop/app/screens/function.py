"""One function: who calls it, and its lines with the samples taken in each."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import ClassVar

from textual import work
from textual.app import ComposeResult

from kvtop.analysis.wall_time.breakdown import Accountant
from kvtop.analysis.wall_time.wait_state import State
from kvtop.app.screens.base import PaneScreen
from kvtop.collectors.perf.annotate.source_lines import AnnotateError
from kvtop.profile.frames import Frame, Kind
from kvtop.profile.listing import Listing
from kvtop.util.formatting import duration, percent
from kvtop.util.sanitize import safe_text
from kvtop.widgets.key_bar import KeyBar
from kvtop.widgets.keys import Key
from kvtop.widgets.samples import Caller, Function, function_in, place, samples
from kvtop.widgets.source import SourceView, remarks_on
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row
from kvtop.widgets.viewer import RunViewer, Viewer


class Callers(LiveTable[Caller]):
    NAME = "Called by"
    COLUMNS: ClassVar[tuple[Column, ...]] = (
        Column("share", "calls", 6),
        Column("caller", "called by", 20, right=False, grow=1),
        Column("place", "line", 14, rank=1, right=False, grow=1, middle=True),
        Column("way", "which is called by", 20, rank=2, right=False, grow=2),
    )
    sort_key = "share"

    def __init__(self, viewer: Viewer, frame: Frame) -> None:
        super().__init__(viewer.store)
        self._viewer = viewer
        self._frame = frame
        self.function = Function(0, 0, 0, [], {})
        self.seconds: dict[State, float] = {}
        """What the function does, in seconds, where it does not mostly compute."""
        self._accountant = Accountant(viewer.store)

    def data_revision(self) -> object:
        return self.store.ring.revision, self._viewer.scope, self._viewer.label

    def update_data(self) -> None:
        """Find the callers in the samples on the CPU, or in all time if it mostly waits."""
        table, viewer = self.store.table, self._viewer
        chosen = viewer.scope.filter(self.store.newest, viewer.label)
        seconds_by_state = self._accountant.seconds_in(self._frame.function, chosen)
        main_state = next(iter(seconds_by_state), State.COMPUTES)
        if main_state is State.COMPUTES:
            self.seconds = {}
            self.function = function_in(table, samples(viewer).counts, self._frame)
        else:
            self.seconds = seconds_by_state
            times = self._accountant.folds(chosen, None, waits_only=False, with_rest=True)
            self.function = function_in(table, times.get("", {}), self._frame)
        self.update_items(self.function.callers)

    def update_border(self) -> None:
        function = self.function
        total, own = (
            percent(100 * weight / (function.total_of_all or 1))
            for weight in (function.total, function.own)
        )
        self.border_title = safe_text(self._frame.symbol, 100).replace("[", r"\[")
        text = f"{total}% of the CPU time, {own}% without what it calls"
        if self.seconds:
            text = ", ".join(f"{state} {duration(n)}" for state, n in self.seconds.items())
        self.set_subtitle(text, time_text(self.store, self._viewer.scope))

    def identity(self, item: Caller) -> object:
        return item.frame.function

    def sort_value(self, item: Caller, key: str) -> float | str | None:
        return item.weight if key == "share" else super().sort_value(item, key)

    def row(self, item: Caller) -> Row:
        callers = " ← ".join(frame.symbol for frame in item.callers)
        return {
            "share": Cell(f"{100 * item.weight / (self.function.total or 1):.0f}%", "bold"),
            "caller": Cell("", function=item.frame.symbol),
            "place": Cell(place(self.store.sources, self.store.table.shown(item.frame)), "dim"),
            "way": Cell(callers, "dim"),
        }

    def empty_text(self, width: int) -> list[str]:
        return [
            "nobody: it is the program's start" if self.function.total else "no samples of it now"
        ]


class FunctionScreen(PaneScreen):
    SEARCH = "Search callers"
    AUTO_FOCUS = "SourceView"
    WORDS: ClassVar[dict[str, str]] = {"enter": "caller"}
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("", "again", "measure the lines again, with the samples of now"),
    )
    DEFAULT_CSS = "FunctionScreen > SourceView { height: 1fr; }"
    viewer: RunViewer

    def __init__(self, viewer: RunViewer, frame: Frame) -> None:
        super().__init__(viewer)
        self.frame = frame
        self.pane = self.callers = Callers(viewer, frame)
        self.source = SourceView(id="source")

    def compose(self) -> ComposeResult:
        yield self.callers
        yield self.source
        yield KeyBar()

    def on_mount(self) -> None:
        self.refresh_data()
        self.action_again()

    def refresh_data(self) -> None:
        self.callers.refresh_data()
        rows = max(1, min(len(self.callers.items), 6))
        self.callers.styles.height = 3 + rows

    def on_scope_changed(self) -> None:
        self.refresh_data()
        self.action_again()

    def look_closer(self) -> None:
        if self.callers.chosen is not None:
            self.viewer.show_function(self.callers.chosen.frame)

    @work(exclusive=True)
    async def action_again(self) -> None:
        self.source.show(Listing(), "Reading samples, line table and source …")
        listing = await self._load()
        if self.callers.seconds and self.callers.function.lines and listing.files:
            lines = {line: round(ns / 1e6) for line, ns in self.callers.function.lines.items()}
            waits = Listing(sum(lines.values()), (replace(listing.files[0], samples=lines),))
            self.source.show(waits, "It mostly waits. Per line: milliseconds of all threads.")
            return
        self.source.show(listing, *remarks_on(listing))
        while listing.more:
            await asyncio.sleep(1.0)
            listing = await self._load()
            self.source.update(listing, *remarks_on(listing))

    async def _load(self) -> Listing:
        viewer, frame = self.viewer, self.frame
        start, end = viewer.scope.bounds(self.store.newest)
        if end is None or (viewer.scope.range is None and frame.kind is Kind.PYTHON):
            # py-spy samples while this screen is open, so that its samples are newer than the time
            # shown.
            end = viewer.session.now
        try:
            collectors = viewer.session.collectors
            return await collectors.annotate(frame, start or 0.0, end, viewer.label)
        except (AnnotateError, OSError) as error:
            return Listing(remark=str(error))
