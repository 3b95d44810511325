"""The source pane: the code and the callers of the function that is selected in perf top."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from textwrap import dedent
from typing import override

from textual.strip import Strip

from kvtop.analysis.functions.details import Caller, FunctionWeights, callees_of, function_in
from kvtop.analysis.profiles import Measure
from kvtop.analysis.wall_time.slices import microseconds_by_stack
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.modules import display_name
from kvtop.model.state.source_code import SourceIndex
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.perf_top import Mode, PerfTopPane
from kvtop.widgets.samples import location, shown_profile
from kvtop.widgets.toolkit.border import Label, key_label, text_label
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.syntax import highlight_line

_MAX_CALLERS_ABOVE_SOURCE = 2
_MAX_OUTER_CALLERS = 2
_MIN_SHARE_OF_CALLEE = 0.02
"""Smaller callees are mostly interrupts that happened to hit the function."""


class _Source:
    def __init__(self, sources: SourceIndex, frame: Frame) -> None:
        self.file, self.line = frame.file, frame.line
        self.lines: Sequence[str] = ()
        self.first_known_line = 1
        """A recording has only the lines of the function, and not those above it."""
        self.is_hot_line = frame.line != frame.function.line
        text = sources.file(self.file)
        recorded = sources.functions.get((frame.symbol, self.file))
        if text is not None:
            self.lines = text.lines
            if frame.kind is FrameKind.MANAGED and not self.line:
                self.line = text.python_function(frame.symbol).first
        elif recorded is not None:
            self.lines = ("",) * (recorded.first_line - 1) + recorded.lines
            self.line = self.line or recorded.first_line
            self.first_known_line = recorded.first_line

    @property
    def is_available(self) -> bool:
        return bool(self.lines and self.line)


class SourcePreview(Pane):
    """Previews the source code of the function that is selected in perf top.

    Without source code, the pane lists the function's callers and callees.
    """

    NAME = "Source"
    DEFAULT_CSS = "SourcePreview { padding: 0 1; }"

    def __init__(self, viewer: RunViewer, perf_top: PerfTopPane) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self._perf_top = perf_top
        self._frame: Frame | None = None
        self._function: FunctionWeights | None = None
        self._source: _Source | None = None
        self._callees: list[tuple[Frame, int]] = []
        """The selected function's callees with their weights, the heaviest first. Empty if source
        code is available."""

    @override
    def data_revision(self) -> object:
        state, row = self.state, self._perf_top.chosen
        self._frame = None if row is None else row.frame
        return self._frame, int(state.newest), self._viewer.scope, state.sources.revision

    @override
    def update_data(self) -> None:
        frame, viewer = self._frame, self._viewer
        self._function = self._source = None
        if frame is None:
            return
        counts: Mapping[int, int]
        if self._perf_top.mode is Mode.WAITS:
            counts = microseconds_by_stack(viewer.session.diagnosis(viewer.scope).breakdown.active)
        elif self._perf_top.mode is Mode.SYMBOLS:
            counts = shown_profile(viewer, Measure.NATIVE).counts
        else:
            counts = shown_profile(viewer).counts
        self._function = function_in(self.state.table, counts, frame)
        self._source, self._callees = _Source(self.state.sources, frame), []
        if not self._source.is_available:
            table = self.state.table
            callees = callees_of(table, counts, frame, viewer.scope.all_frames).most_common()
            self._callees = [(table.frame(callee), weight) for callee, weight in callees]

    @override
    def status_labels(self) -> Sequence[Label]:
        if self._frame is None:
            return []
        symbol = display_name(self.state.table.display_frame(self._frame))
        return [text_label(symbol, "bold"), text_label(location(self._viewer, self._frame))]

    @override
    def footer_labels(self) -> Sequence[Label]:
        if self.has_focus and self._frame is not None:
            return [key_label("enter", "open", "app.open_selection")]
        return []

    @property
    def selected_frame(self) -> Frame | None:
        """The function that is selected in perf top."""
        return self._perf_top.selected_frame

    @override
    def open_selection(self) -> None:
        self._perf_top.open_selection()

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        function, source = self._function, self._source
        if function is None or source is None:
            return self.message_lines("Shows the function that is selected in perf top")
        if not source.is_available:
            return self._call_graph_lines(function, height)
        callers = function.callers[:_MAX_CALLERS_ABOVE_SOURCE]
        lines = [self._caller_line(function, caller) for caller in callers]
        return [*self._source_lines(function, source, height - len(lines)), *lines]

    def _call_graph_lines(self, function: FunctionWeights, height: int) -> list[Strip]:
        if not function.callers and not self._callees:
            return self.message_lines("No source code and no callers are known")
        lines = [self.line_of(("The source code is not available", "dim"))]
        least = _MIN_SHARE_OF_CALLEE * function.total
        for callee, weight in self._callees[: height // 3]:
            if weight < least:
                break
            share = f"{weight / function.total:>4.0%}"
            lines.append(self.line_of((share, "bold"), (" in ", "dim"), (display_name(callee), "")))
        callers = function.callers[: height // 3 or 1]
        free_lines = max(0, height - len(lines) - len(callers))
        for caller in callers:
            lines.append(self._caller_line(function, caller, outer_callers=0))
            if caller is callers[0]:
                path = caller.callers[:free_lines]
                lines += (
                    self.line_of((f"{'←':>9} {display_name(frame)}", "dim")) for frame in path
                )
        return lines

    def _caller_line(
        self, function: FunctionWeights, caller: Caller, outer_callers: int = _MAX_OUTER_CALLERS
    ) -> Strip:
        outer = "".join(f" ← {display_name(frame)}" for frame in caller.callers[:outer_callers])
        return self.line_of(
            (f"{caller.weight / function.total:>4.0%}", "bold"),
            (" from ", "dim"),
            (display_name(caller.frame), ""),
            (outer, "dim"),
        )

    def _source_lines(
        self, function: FunctionWeights, source: _Source, height: int
    ) -> Iterator[Strip]:
        lines_above = height // 2 if source.is_hot_line else 0
        first = min(source.line - 1 - lines_above, len(source.lines) - height)
        first = max(first, source.first_known_line - 1)
        is_dark = self.app.current_theme.dark
        shown = dedent("\n".join(source.lines[first : first + height])).split("\n")
        for number, text in enumerate(shown, first + 1):
            weight = function.lines.get(number, 0)
            share = f"{weight / function.total:>4.0%}" if weight else " " * 4
            gutter = self.styled([(share, "warn bold"), (f"{number:>5} ", "dim")])
            yield self.line([*gutter, *highlight_line(safe_text(text), source.file, is_dark)])
