"""The differential flamegraph: boxes coloured by what changed, grey where it may be noise.

The colour has steps from -3 (half as much time as before, or less) over 0 (it may be noise) to 3
(twice as much, or more).
"""

from __future__ import annotations

from typing import ClassVar

from rich.style import Style
from textual.color import Color
from textual.strip import Strip

from kvtop.profile.diff import MIN_Z, Change, Side, strength
from kvtop.profile.stacks import StackTable
from kvtop.util.formatting import percent
from kvtop.widgets.flamegraph.rows import BoxStyle, filled
from kvtop.widgets.flamegraph.state import DiffState
from kvtop.widgets.flamegraph.widget import Flamegraph
from kvtop.widgets.toolkit.line import Piece, shorten, width_of

_COLOUR_BY_STEP = (0.0, 0.4, 0.7, 1.0)


def _points(change: Change) -> str:
    """The change of the share in percentage points."""
    size = percent(100 * abs(change.delta))
    sign = "" if float(size) == 0 else "+" if change.delta > 0 else "−"
    return f"{sign}{size}%"


class DiffGraph(Flamegraph):
    NAME = "Difference"
    COMPONENT_CLASSES: ClassVar[set[str]] = {"diff--more", "diff--less", "diff--same"}
    DEFAULT_CSS = """
    DiffGraph {
        & > .diff--more { background: #d7301f; }
        & > .diff--less { background: #2b6cc4; }
        & > .diff--same { background: $panel-lighten-1; }
        &:ansi {
            & > .diff--more { background: ansi_red; }
            & > .diff--less { background: ansi_blue; }
            & > .diff--same { background: ansi_white; }
        }
    }
    """
    state: DiffState

    def __init__(self, table: StackTable, *, id: str | None = None) -> None:
        super().__init__(table, id=id)
        self.state = DiffState(table, self.state.options)
        self._fill_styles: dict[tuple[int, bool], BoxStyle] = {}

    def set_sides(self, before: Side, after: Side, caption: str) -> None:
        self.state.set_sides(before, after)
        self._set_caption(caption)
        self._lay_out()

    def restyle(self) -> None:
        super().restyle()
        self._fill_styles.clear()

    def _box_style(self, node: int) -> BoxStyle:
        if node == self.hovered and node != self.state.selected:
            return self._component_style("flame--selected")
        return super()._box_style(node)

    def _steady_style(self, node: int) -> BoxStyle:
        state = self.state
        if state.matches(node):
            return self._component_style("flame--match")
        is_above_zoom = state.tree.depth[node] < state.tree.depth[state.zoom]
        faded = is_above_zoom or state.pattern is not None
        return self._fill_style(strength(state.change(node)), faded)

    def _fill_style(self, step: int, faded: bool) -> BoxStyle:
        style = self._fill_styles.get((step, faded))
        if style is None:
            style = self._fill_styles[step, faded] = self._make_fill(step, faded)
        return style

    def _make_fill(self, step: int, faded: bool) -> BoxStyle:
        if self.palette.mono:
            bold, reverse = step != 0 or None, step > 0 or None
            return BoxStyle(
                Style(underline=True, bold=bold, italic=step < 0, reverse=reverse), None
            )
        same = self.get_component_styles("diff--same").background
        name = "diff--same" if step == 0 else "diff--more" if step > 0 else "diff--less"
        base = self.get_component_styles(name).background
        if base.ansi is not None:
            text = Color.parse("ansi_black").rich_color
            return BoxStyle(Style(color=text, bgcolor=base.rich_color, bold=abs(step) > 1), None)
        colour = same.blend(base, _COLOUR_BY_STEP[abs(step)])
        return filled(self.background_colors[1].blend(colour, 0.4) if faded else colour)

    def _label(self, node: int, width: int) -> str:
        change = self.state.change(node)
        if change.significant(MIN_Z):
            delta = _points(change)
            free = width - width_of(delta) - 2
            name = shorten(self.state.tree.frame_at(node).symbol, free) if free > 3 else ""
            if name:
                return f"{name}  {delta}"
        return super()._label(node, width)

    def _weight_line(self, width: int) -> Strip:
        state, node = self.state, self._described_node()
        dim, null = self.style("dim"), self.style("")
        pieces: list[Piece] = []
        for name, change in (("total", state.change(node)), ("self", state.own_change(node))):
            before, after = (
                percent(100 * rate) for rate in (change.before_rate, change.after_rate)
            )
            doubt = "" if change.significant(MIN_Z) else "may be noise"
            pieces += [
                (f"{name} ", dim),
                (f"{before}% → {after}%", null),
                (f" ({change.before:,} → {change.after:,} samples) ", dim),
                (f"{_points(change)}  ", self._delta_style(change)),
                (f"{doubt}   ", dim),
            ]
        if sum(width_of(text) for text, _ in pieces) > width:
            del pieces[len(pieces) // 2 :]
        return self.line(pieces)

    def _delta_style(self, change: Change) -> Style:
        step = strength(change)
        return self.style("bad" if step > 0 else "first" if step < 0 else "dim")

    def _legend_line(self, width: int) -> Strip:
        null = self.style("")
        pieces: list[Piece] = []
        for name, step in ((" ▲ more ", 3), (" ▼ less ", -3), (" may be noise ", 0)):
            pieces += [(name, self._fill_style(step, False).style), (" ", null)]
        pieces.append((" as wide as after", self.style("dim")))
        return self.line(pieces)
