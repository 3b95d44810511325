"""The function under the cursor, beside the bars: who calls it, and its busiest lines."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from textual.strip import Strip

from kvtop.analysis.wall_time.slices import Slice, microseconds
from kvtop.profile.frames import Frame, FrameKind
from kvtop.state.sources import SourceIndex
from kvtop.widgets.samples import Caller, Function, function_in, place
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.viewer import RunViewer


def _source(sources: SourceIndex, frame: Frame, begins_at: str) -> tuple[tuple[str, ...], int]:
    """The lines of a function's file, and the number of its busiest line or else its first one.

    ``begins_at`` is "file:line" of a compiled function.
    """
    file, _, line = (frame.file, "", frame.line) if frame.file else begins_at.rpartition(":")
    text = sources.file(file)
    if text is not None:
        if frame.kind is FrameKind.MANAGED and not line:
            line = text.python_function(frame.symbol).first
        return text.lines, int(line or 0)
    recorded = sources.functions.get((frame.symbol, file))
    if recorded is None:
        return (), 0
    return ("",) * (recorded.first - 1) + recorded.lines, int(line or recorded.first)


class Preview(Pane, can_focus=False):
    NAME = "Function"

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.store)
        self._viewer = viewer
        self._frame: Frame | None = None
        self._slices: Sequence[Slice] = ()
        self._function: Function | None = None
        self._text: tuple[str, ...] = ()
        self._line = 0

    def show(self, frame: Frame | None, slices: Sequence[Slice]) -> None:
        self._frame, self._slices = frame, slices
        self.refresh_data()

    def data_revision(self) -> object:
        return self._frame, id(self._slices), self.store.sources.revision

    def update_data(self) -> None:
        frame = self._frame
        self._function, self._text = None, ()
        if frame is not None:
            self._function = function_in(self.store.table, microseconds(self._slices), frame)
            self._text, self._line = _source(
                self.store.sources, frame, self._viewer.source_of(frame)
            )

    def update_border(self) -> None:
        if self._frame is not None:
            self.border_title = self._frame.symbol.replace("[", r"\[")
            self.set_subtitle(self._place(self._frame))

    def draw(self, width: int, height: int) -> list[Strip]:
        if self._function is None:
            return []
        lines = [self._caller_line(caller) for caller in self._function.callers[:3]]
        free_lines = height - len(lines) - 1
        if self._text and self._line and free_lines > 0:
            lines += [self.blank(), *self._source_lines(free_lines)]
        return lines

    def _place(self, frame: Frame) -> str:
        return place(self.store.sources, self.store.table.display_frame(frame))

    def _caller_line(self, caller: Caller) -> Strip:
        dim = self.style("dim")
        callers = "".join(f" ← {frame.symbol}" for frame in caller.callers[:2])
        pieces = [
            ("called by ", dim),
            (f"{self._percent_text(caller.weight)}  ", dim),
            (caller.frame.symbol, self.plain),
            (f"  {self._place(caller.frame)}{callers}", dim),
        ]
        return self.line(pieces)

    def _source_lines(self, height: int) -> Iterator[Strip]:
        assert self._function is not None
        first = max(0, min(self._line - 1 - height // 2, len(self._text) - height))
        for number, text in enumerate(self._text[first : first + height], first + 1):
            weight = self._function.lines.get(number, 0)
            share_text = f"{self._percent_text(weight)} " if weight else " " * 6
            style = self.style("bad" if number == self._line else "warn" if weight else "")
            pieces = [(share_text, style), (f"{number:>5} ", self.style("dim")), (text, style)]
            yield self.line(pieces)

    def _percent_text(self, weight: int) -> str:
        total = self._function.total if self._function is not None else 0
        return f"{100 * weight / (total or 1):>4.0f}%"
