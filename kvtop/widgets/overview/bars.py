"""Where the time goes: a bar for each function of the program."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import ClassVar

from kvtop.analysis.wall_time.breakdown import NO_NAME, AccountEntry, entries
from kvtop.analysis.wall_time.slices import Slice
from kvtop.analysis.wall_time.wait_state import State
from kvtop.widgets.overview.answer import Answer
from kvtop.widgets.samples import place
from kvtop.widgets.toolkit.line import width_of
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row
from kvtop.widgets.viewer import RunViewer

_CELLS_OF_OTHER_COLUMNS = 30


class Account(LiveTable[AccountEntry]):
    NAME = "Where the time goes"
    COLUMNS: ClassVar[tuple[Column, ...]] = (
        Column("share", "time", 5),
        Column("bar", "", 8, rank=3, right=False, grow=2),
        Column("function", "function", width_of(NO_NAME), right=False, grow=3),
        Column("state", "", 8, rank=2, right=False),
        Column("place", "line", 14, rank=1, right=False, grow=1, middle=True),
    )
    sort_key = "share"
    flows = True

    def __init__(self, viewer: RunViewer, answer: Answer) -> None:
        """``answer`` has computed the account that is shown here."""
        super().__init__(viewer.store, classes="bare")
        self._viewer = viewer
        self._answer = answer
        self.slices: Sequence[Slice] = ()
        """What the bars are made of."""

    def data_revision(self) -> object:
        return id(self._answer.diagnosis.breakdown), self._viewer.label

    def update_data(self) -> None:
        # Waits for a CPU are left out: the answer above says who uses the CPUs.
        active, summary = self._answer.diagnosis.breakdown.active, self._answer.diagnosis.summary
        slices = [slice for slice in active if slice.state is not State.NO_CPU]
        if summary is not None and summary.rule_id == "idle":
            slices = []  # shares of next to nothing would say nothing
        if self._viewer.label is not None:
            target = self.store.targets.get(self._viewer.label)
            slices = [slice for slice in slices if target and slice.pid == target.pid]
        self.slices = slices
        functions = entries(slices)
        self.update_items([entry for entry in functions if entry.share >= 0.005])

    def columns(self) -> Sequence[Column]:
        """Show the states only where some functions do not compute."""
        texts = [entry.state.value for entry in self.items]
        columns = []
        for column in self.COLUMNS:
            if column.key == "function" and self.pattern is not None:
                column = replace(column, title=f"function /{self.pattern.pattern}")
            if column.key != "state":
                columns.append(column)
            elif set(texts) - {State.COMPUTES}:
                max_width = (self.inner_width - _CELLS_OF_OTHER_COLUMNS) // 2
                columns.append(replace(column, width=min(max(map(width_of, texts)), max_width)))
        return columns

    def identity(self, item: AccountEntry) -> object:
        return item.other if item.function is None else item.function.function, item.state

    def sort_value(self, item: AccountEntry, key: str) -> float | str | None:
        return item.share if key in ("share", "bar") else super().sort_value(item, key)

    def row(self, item: AccountEntry) -> Row:
        max_share = max((entry.share for entry in self.items), default=1.0)
        works = item.state is State.COMPUTES
        # Waits can be asked for in a live run only.
        no_name = NO_NAME if self._viewer.session.recorder is None else "w shows where"
        row = {
            "share": Cell(f"{100 * item.share:.0f}%", "bold"),
            "bar": Cell("", "second" if works else "first", bar=item.share / max_share),
            "function": Cell(item.other or no_name, "dim"),
            "state": Cell(item.state.value, "dim"),
        }
        if item.function is not None:
            frame = self.store.table.display_frame(item.function)
            source = "" if frame.line else self._viewer.source_of(frame)
            row["function"] = Cell("", function=frame.symbol)
            row["place"] = Cell(
                source.rpartition("/")[2] or place(self.store.sources, frame), "dim"
            )
        return row

    def empty_text(self, width: int) -> list[str]:
        if self.pattern is not None:
            return ["nothing matches the search"]
        if self.store.perf_starts:
            return ["starting perf ..."]
        if self._answer.diagnosis.pending:
            return ["adding up the time ..."]
        return ["next to no active time was measured"]

    def look_closer(self) -> None:
        if self.chosen is not None and self.chosen.function is not None:
            self._viewer.show_function(self.chosen.function)
