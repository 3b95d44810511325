"""Renders a flamegraph as plain SVG elements, for viewers that do not run scripts.

All sizes are in pixels. flamegraph.js uses nearly the same sizes when it redraws the graph.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from html import escape

from msgspec import Struct
from rich.cells import cell_len, set_cell_size

from kvtop.formats.svg.boxes import NarrowRun, SvgBox, fill_class, legend_class
from kvtop.model.profile.categories import LEGEND, category
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.labels import shorten
from kvtop.model.profile.modules import display_name
from kvtop.util.formatting import amount
from kvtop.util.wrapping import wrap_text

WIDTH = 1200
_MARGIN = 12
_GRAPH_WIDTH = WIDTH - 2 * _MARGIN
_SUMMARY_Y = 50
_HEADER_HEIGHT = 64
"""The height of the title and a summary of one line."""
_ROW_HEIGHT = 18
_LEGEND_HEIGHT = 34
_NOTE_HEIGHT = 15
_LABEL_CHARACTER_WIDTH = 7.23
_NOTE_CHARACTER_WIDTH = 6.65
_TITLE_CHARACTER_WIDTH = 9.5
"""A generous mean, because the title's font is proportional."""
_LABEL_PADDING = 6.8
_MIN_LABEL_LENGTH, _MIN_LENGTH_OF_CUT_NAME = 3, 5
_MIN_BOX_WIDTH = 0.5
_BOX_GAP = 0.8
_MIN_WIDTH_FOR_GAP = 3
"""A narrower box is also faint, so that towers of one or two samples do not catch the eye."""
_MIN_WIDTH_FOR_ROUND_CORNERS = 6


class Page(Struct, frozen=True, dict=True):
    """The layout of a flamegraph, with title and footer.

    ``title`` and ``notes`` must be sanitized.
    """

    frames: list[Frame]
    boxes: list[SvgBox]
    narrow_runs: list[NarrowRun]
    total: int
    title: str
    unit: str
    notes: list[str]
    inverted: bool = False
    """Whether the root is at the top, as in an icicle graph."""
    box_styles: Sequence[tuple[str, str]] | None = None
    """The CSS class and tooltip of each box. If None, they are derived from the box's frame and
    weight."""
    legend: Sequence[tuple[str, str]] | None = None
    """The CSS class and text of each legend entry. By default it lists the code categories."""

    @cached_property
    def summary_lines(self) -> list[str]:
        """The lines below the title, which have the first note."""
        return _wrap(self.notes[0], _LABEL_CHARACTER_WIDTH) if self.notes else []

    @cached_property
    def note_lines(self) -> list[str]:
        """The lines of the footer."""
        return [line for note in self.notes for line in _wrap(note, _NOTE_CHARACTER_WIDTH)]

    @cached_property
    def rows(self) -> int:
        """The number of rows of boxes."""
        depths = [box.depth for box in self.boxes] + [run.depth for run in self.narrow_runs]
        return max(depths, default=0) + 1

    @property
    def graph_y(self) -> int:
        """The top edge of the boxes."""
        return _HEADER_HEIGHT + _NOTE_HEIGHT * len(self.summary_lines[1:])

    @property
    def footer_y(self) -> int:
        """The top edge of the footer."""
        return self.graph_y + self.rows * _ROW_HEIGHT + _MARGIN

    @property
    def height(self) -> int:
        """The height of the whole page."""
        return self.footer_y + _LEGEND_HEIGHT + _NOTE_HEIGHT * len(self.note_lines)

    def place(self, box: SvgBox | NarrowRun) -> tuple[float, int, float]:
        """Return the left edge, the top edge and the width of a box."""
        pixels_per_weight = _GRAPH_WIDTH / self.total
        row = box.depth if self.inverted else self.rows - 1 - box.depth
        x = _MARGIN + box.weight_on_left * pixels_per_weight
        return x, self.graph_y + row * _ROW_HEIGHT, box.weight * pixels_per_weight


def min_drawn_weight(total: int) -> float:
    """Return the smallest weight that is wide enough to be drawn."""
    return max(1.0, _MIN_BOX_WIDTH * total / _GRAPH_WIDTH)


def render_static(page: Page) -> Iterator[str]:
    """Yield the page as one static SVG group, which flamegraph.js removes when it starts."""
    yield f'<g class="static"><rect class="back" width="{WIDTH}" height="{page.height}"/>\n'
    title, max_columns = page.title, int(_GRAPH_WIDTH / _TITLE_CHARACTER_WIDTH)
    if cell_len(title) > max_columns:
        title = f"{set_cell_size(title, max_columns - 1)}…"
    yield f'<text class="title" x="{_MARGIN}" y="25">{escape(title)}</text>\n'
    yield from _render_lines(page.summary_lines, "details", _SUMMARY_Y)
    if page.total:
        yield from _render_boxes(page)
        yield from _render_narrow_runs(page)
    yield from _render_footer(page)
    yield "</g>\n"


def _render_boxes(page: Page) -> Iterator[str]:
    name_and_class_by_frame: dict[int, tuple[str, str]] = {}
    for index, box in enumerate(page.boxes):
        frame = page.frames[box.frame]
        if box.frame not in name_and_class_by_frame:
            name_and_class_by_frame[box.frame] = escape(display_name(frame)), fill_class(frame)
        name, css_class = name_and_class_by_frame[box.frame]
        if page.box_styles is None:
            tooltip = f"{amount(box.weight, page.unit)}, {100 * box.weight / page.total:.2f}%"
        else:
            css_class, tooltip = page.box_styles[index]
        x, y, width = page.place(box)
        label = _name_within(display_name(frame), width)
        yield (
            f'<g class="box {css_class}"><title>{name} ({escape(tooltip)})</title>'
            f"{_rectangle(x, y, width)}{_label(label, x, y)}</g>\n"
        )


def _render_narrow_runs(page: Page) -> Iterator[str]:
    for run in page.narrow_runs:
        x, y, width = page.place(run)
        labels = f"{run.frames:,} frames too narrow to draw", f"{run.frames:,} frames"
        label = next((label for label in labels if len(label) <= _columns_of_box(width)), "")
        yield (
            f'<g class="narrow"><title>{labels[0]} ({100 * run.weight / page.total:.2f}%)</title>'
            f"{_rectangle(x, y, width)}{_label(label, x, y)}</g>\n"
        )


def _rectangle(x: float, y: int, width: float) -> str:
    gap = _BOX_GAP if width > _MIN_WIDTH_FOR_GAP else 0.0
    corners = ' rx="2"' if width > _MIN_WIDTH_FOR_ROUND_CORNERS else ""
    size = f'width="{width - gap:.2f}" height="{_ROW_HEIGHT - 1}"'
    faint = "" if gap else ' class="thin"'
    return f'<rect x="{x:.2f}" y="{y}" {size}{corners}{faint}/>'


def _columns_of_box(width: float) -> int:
    return int((width - _LABEL_PADDING) / _LABEL_CHARACTER_WIDTH)


def _name_within(symbol: str, width: float) -> str:
    """Shorten a name to fit into a box. East Asian characters take two columns each."""
    columns = _columns_of_box(width)
    names = (shorten(symbol, length) for length in range(columns, _MIN_LABEL_LENGTH - 1, -1))
    name = next((name for name in names if cell_len(name) <= columns), "")
    return "" if name.endswith("…") and len(name) < _MIN_LENGTH_OF_CUT_NAME else name


def _wrap(text: str, character_width: float) -> list[str]:
    """Break text into lines that fit on the page. East Asian characters take two columns each."""
    length = columns = int(_GRAPH_WIDTH / character_width)
    while max(map(cell_len, lines := wrap_text(text, length)), default=0) > columns:
        length -= 1
    return lines


def _render_lines(lines: Sequence[str], css_class: str, first_baseline: int) -> Iterator[str]:
    for index, line in enumerate(lines):
        baseline = first_baseline + _NOTE_HEIGHT * index
        yield f'<text class="{css_class}" x="{_MARGIN}" y="{baseline}">{escape(line)}</text>\n'


def _label(text: str, x: float, y: int) -> str:
    return f'<text x="{x + 4:.1f}" y="{y + 12.5}">{escape(text)}</text>' if text else ""


def _render_footer(page: Page) -> Iterator[str]:
    x, y = float(_MARGIN), page.footer_y
    for css_class, text in _category_legend(page.frames) if page.legend is None else page.legend:
        yield (
            f'<rect class="{css_class}" x="{x:.1f}" y="{y + 2}" width="11" height="11" rx="2"/>'
            f'<text class="note" x="{x + 16:.1f}" y="{y + 12}">{escape(text)}</text>\n'
        )
        x += 34 + len(text) * _NOTE_CHARACTER_WIDTH
    yield from _render_lines(page.note_lines, "note", y + 32)


def _category_legend(frames: list[Frame]) -> list[tuple[str, str]]:
    present = set(map(category, frames))
    return [(legend_class(entry), entry.name.lower()) for entry in LEGEND if entry in present]
