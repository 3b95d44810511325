"""The top of the first screen: what is watched and how it is, and why it is slow."""

from __future__ import annotations

from typing import ClassVar, NamedTuple

from textual import events
from textual.strip import Strip

from kvtop.analysis.wall_time.slices import seconds_of
from kvtop.analysis.wall_time.wait_state import State
from kvtop.diagnosis.model import MAX_FINDINGS_SHOWN, Diagnosis, Finding
from kvtop.util.formatting import count
from kvtop.util.sanitize import safe_text
from kvtop.widgets.keys import Key
from kvtop.widgets.overview.quality import Quality
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.toolkit.line import Piece, clip, width_of, wrap
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.plot import tracks
from kvtop.widgets.viewer import RunViewer

_RANKS = {"requests/s": 0, "commits/s": 0, "p99": 1, "CPU": 2, "memory": 3}
"""Figure -> rank; where the header is too narrow, the highest ranks are dropped first."""


class Item(NamedTuple):
    """A figure of the header; the one with the highest rank goes first where they do not fit."""

    rank: int
    text: str
    label: str = ""
    style: str = "bold"

    @property
    def width(self) -> int:
        return width_of(self.text) + width_of(self.label) + 3 + bool(self.label)


class Header(Pane, can_focus=False):
    DEFAULT_CSS = """
    Header { border: none; height: 1; padding: 0 1; &:ansi { border: none; } }
    """

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.store)
        self._viewer = viewer

    def data_revision(self) -> object:
        store, viewer = self.store, self._viewer
        shown = viewer.scope, viewer.label, store.info.title, viewer.session.ended
        return store.revision, store.stress.revision, store.cluster.revision, shown

    def _figures(self) -> list[Item]:
        store, viewer = self.store, self._viewer
        items = []
        start, end = viewer.scope.bounds(store.newest)
        assert start is not None and end is not None
        last = store.stress.last
        for track in tracks(store, start, viewer.label):
            if track.name in _RANKS and (value := track.value_between(start, end)) is not None:
                label = "p99 up to" if track.name == "p99" else track.name
                items.append(Item(_RANKS[track.name], track.show(value), label))
        if last is not None and last.errors:
            items.append(Item(0, count(last.errors / (last.interval or 1)), "errors/s", "bad"))
        if viewer.session.ended:
            items.append(
                Item(0, f" {safe_text(viewer.session.epilogue) or 'ended'} ", style="loud")
            )
        if viewer.label is not None:
            items.append(Item(0, f" only {safe_text(viewer.label)} · esc: all ", style="loud"))
        shown = time_text(store, viewer.scope)
        if viewer.scope.range is not None:
            items.append(Item(0, f" {shown} · esc: now ", style="loud"))
        else:
            items.append(Item(4, shown, style="dim"))
        return items

    def draw(self, width: int, height: int) -> list[Strip]:
        title, figures = safe_text(self.store.info.title), self._figures()
        title_cells = min(width_of(title), width // 3)
        while len(figures) > 1 and title_cells + sum(item.width for item in figures) > width:
            figures.remove(max(reversed(figures), key=lambda item: item.rank))
        used = sum(item.width for item in figures)
        title = clip(title, max(0, width - used))
        first, dim = self.style("first") + self.style("bold"), self.style("dim")
        pieces: list[Piece] = [(title, first), (" " * (width - used - width_of(title)), dim)]
        for item in figures:
            label = f"{item.label} " if item.label else ""
            pieces += [("   ", dim), (label, dim), (item.text, self.style(item.style))]
        return [self.line(pieces)]


class Answer(Pane):
    """The sentence that says why the program is slow, with its source line; then other findings."""

    KEYS: ClassVar[tuple[Key, ...]] = (Key("up,k down,j", "move(-1) move(1)"),)
    DEFAULT_CSS = """
    Answer { border: none; padding: 0 1; margin-top: 1; &:focus { border: none; } }
    Answer:ansi { border: none; &:focus { border: none; } }
    """

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.store)
        self._viewer = viewer
        self.diagnosis = Diagnosis()
        self.cursor = 0
        self.quality = Quality(viewer.store)
        self._problem = ""
        """What is wrong with the samples, '' for nothing serious."""
        self._nameless_share = 0.0
        """How much of the computing is in functions without a name."""
        self._lines_by_width: dict[int, int] = {}
        self._finding_of_line: list[int] = []  # the number of the finding in each line

    def data_revision(self) -> object:
        self.quality.update()
        self._problem = self.quality.problem(self._nameless_share)
        self.diagnosis = self._viewer.session.diagnosis(self._viewer.scope)
        return (
            self.diagnosis,
            id(self.diagnosis.breakdown),
            self._problem,
            self.store.sources.revision,
        )

    def update_data(self) -> None:
        self.cursor = max(0, min(self.cursor, len(self.shown) - 1))
        computes = [one for one in self.diagnosis.breakdown.active if one.state is State.COMPUTES]
        nameless = (one for one in computes if one.summary.function is None)
        self._nameless_share = seconds_of(nameless) / (seconds_of(computes) or 1.0)

    @property
    def shown(self) -> tuple[Finding, ...]:
        """The problems, or else where the time goes."""
        problems, summary = self.diagnosis.findings[:MAX_FINDINGS_SHOWN], self.diagnosis.summary
        return problems if problems or summary is None else (summary,)

    @property
    def first_line(self) -> str:
        if self.shown:
            return safe_text(self.shown[0].text, 600)
        session = self._viewer.session
        return safe_text((session.ended and session.epilogue) or self.diagnosis.pending, 400)

    def lines_needed(self) -> int:
        """For the whole first sentence; never fewer than before, so that nothing below jumps."""
        width = self.size.width
        lines = len(wrap(self.first_line, width)) + min(2, len(self.shown)) if width else 0
        self._lines_by_width[width] = max(lines, self._lines_by_width.get(width, 0))
        return self._lines_by_width[width]

    def draw(self, width: int, height: int) -> list[Strip]:
        """The findings, and below them what is wrong with the samples."""
        lines = self._finding_lines(width, height)
        if self._problem:
            del lines[height - 1 :]
            texts = wrap(self._problem, width, max_lines=height - len(lines))
            lines += [(-1, [(text, self.style("warn"))]) for text in texts]
        self._finding_of_line = [number for number, _ in lines]
        return [self.line(pieces) for _, pieces in lines]

    def _finding_lines(self, width: int, height: int) -> list[tuple[int, list[Piece]]]:
        """Lines, each with the number of its finding: several for the first one, one for its
        source, and one for each of the others."""
        if not self.shown:
            return [(0, [(text, self.plain)]) for text in wrap(self.first_line, width)]
        first, *others = self.shown
        style = self.style("bad" if self.diagnosis.findings else "bold")
        texts = wrap(self.first_line, width, max_lines=max(2, height - 1 - bool(others)))
        lines: list[tuple[int, list[Piece]]] = [(0, [(text, style)]) for text in texts]
        who = first.function
        source_line = who and self.store.sources.line(who.file, who.line, who.frame.symbol)
        if who and source_line and (code := source_line.strip()):
            place = safe_text(f"{who.file.rpartition('/')[2]}:{who.line}")
            lines.append((0, [(f"{place}  ", self.style("dim")), (code, self.plain)]))
        for number, finding in enumerate(others, 1):
            style = self.style("dim")
            if self.has_focus and number == self.cursor:
                style += self.style("cursor")
            lines.append((number, [(clip(safe_text(finding.text, 400), width), style)]))
        return lines

    def action_move(self, step: int) -> None:
        if 0 <= self.cursor + step < len(self.shown):
            self.cursor += step
            self.redraw()
        elif step > 0:
            self.screen.focus_next()

    def look_closer(self) -> None:
        if self.shown:
            self._viewer.show_proof(self.shown[self.cursor])

    def on_click(self, event: events.Click) -> None:
        offset = event.get_content_offset(self)
        if offset is not None and self.shown and offset.y < len(self._finding_of_line):
            self.cursor = max(0, self._finding_of_line[offset.y])
            self.look_closer()
