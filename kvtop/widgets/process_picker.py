"""The table of ``--pick``: all processes by CPU demand, with search as you type."""

from __future__ import annotations

import re
from typing import ClassVar

from textual.strip import Strip
from typing_extensions import override

from kvtop.events import ListedProcess
from kvtop.state.run_state import RunState
from kvtop.util.formatting import percent_text, size_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.keys import Key
from kvtop.widgets.toolkit.pane import LineWidget
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row, value_cell

_FOLDERS = re.compile(r"^/\S*/|(?<= )/\S*/(?=[^/\s]+/[^/\s]+)")
"""Matches the program's directory, and all but the last directory of each argument."""


class ProcessPicker(LiveTable[ListedProcess]):
    """A table of processes in which several can be selected."""

    NAME = "Select processes"
    COLUMNS: ClassVar[tuple[Column, ...]] = (
        Column("mark", "", 1, align_right=False),
        Column("pid", "PID", 7),
        Column("user", "user", 8, rank=2, align_right=False, descending=False),
        Column("wants", "demand", 8),
        Column("cpu", "CPU", 7),
        Column("rss", "RSS", 7, rank=1),
        Column("command", "command", 20, align_right=False, grow=1, descending=False),
    )
    KEYS: ClassVar[tuple[Key, ...]] = (Key("space", "mark"), Key("I,j,k", "nothing"))

    sort_key = "wants"

    def __init__(self, state: RunState) -> None:
        super().__init__(state)
        self.marked: set[int] = set()  # PIDs

    @override
    def data_revision(self) -> object:
        return None

    def set_search(self, text: str) -> None:
        """Show only the processes that contain this text."""
        self.set_filter(re.compile(re.escape(text), re.IGNORECASE) if text else None)
        self.action_edge(0)

    def set_processes(self, processes: list[ListedProcess]) -> None:
        """Show a new list. Processes that have exited are deselected."""
        self.marked &= {process.pid for process in processes}
        self.update_items(processes)
        self.update_border()
        self.redraw()

    @override
    def update_border(self) -> None:
        marked = f"{len(self.marked)} selected" if self.marked else ""
        self.set_subtitle(marked, f"{len(self.shown):,} of {len(self.items):,} processes")

    def action_mark(self) -> None:
        """Select or deselect the process under the cursor."""
        if self.chosen is not None:
            self.marked ^= {self.chosen.pid}
        self.update_border()
        self.redraw()
        self.action_cursor(1)

    def picked(self) -> tuple[int, ...]:
        """Return the selected PIDs, or else the PID under the cursor."""
        marked = tuple(process.pid for process in self.items if process.pid in self.marked)
        return marked if marked or self.chosen is None else (self.chosen.pid,)

    def action_nothing(self) -> None:
        """Ignore the table's letter keys, because letters are search input here."""

    @override
    def identity(self, item: ListedProcess) -> int:
        return item.pid

    @override
    def filter_text(self, item: ListedProcess) -> str:
        return f"{item.pid} {item.user} {item.name} {item.command}"

    @override
    def row(self, item: ListedProcess) -> Row:
        return {
            "mark": Cell("●" if item.pid in self.marked else "", "good"),
            "pid": value_cell(str, item.pid, "bold"),
            "user": Cell(safe_text(item.user, 40)),
            "wants": value_cell(percent_text, (item.cpu_percent + item.run_queue_percent) / 100),
            "cpu": value_cell(percent_text, item.cpu_percent / 100),
            "rss": value_cell(size_text, item.rss),
            "command": Cell(_FOLDERS.sub("", safe_text(item.command))),
        }

    @override
    def empty_text(self, width: int) -> list[str]:
        return ["no process matches" if self.pattern else "reading /proc"]


class SearchLine(LineWidget, can_focus=False):
    """Shows the text that has been typed into the search."""

    DEFAULT_CSS = """
    SearchLine {
        border: none;
        height: 1;
        padding: 0 1;
        background: $panel;
        &:ansi { border: none; background: ansi_default; }
    }
    """

    def __init__(self) -> None:
        super().__init__()
        self.text = ""

    def set_text(self, text: str) -> None:
        """Show this search text."""
        self.text = text
        self.redraw()

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        shown = safe_text(self.text)
        if not shown:
            return [self.line([("type to search", self.style("dim"))])]
        return [self.line([("search ", self.style("dim")), (f"{shown}▏", self.style("bold"))])]
