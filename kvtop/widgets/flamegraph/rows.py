"""One row of boxes as a Strip: edges on eighths of a cell, names where they fit.

A box from 0 to 2.5 cells and one from there to 5 become ``aa▌bb``: the middle cell has the first
box's colour as that of its text, the second one's as its background.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple
from zlib import crc32

from rich.color import Color
from rich.segment import Segment
from rich.style import Style
from textual.color import Color as TextualColor
from textual.strip import Strip

from kvtop.profile.frames import Frame, Kind
from kvtop.profile.layers import BUILT_IN_LAYERS, OTHER
from kvtop.profile.layout import Box
from kvtop.widgets.toolkit.contrast import black_or_white
from kvtop.widgets.toolkit.line import fit

_LEFT_EIGHTHS = " ▏▎▍▌▋▊▉"
SHADES = 7
COMPONENTS = {
    Kind.PYTHON: "flame--python",
    Kind.NATIVE: "flame--native",
    Kind.KERNEL: "flame--kernel",
    Kind.GLUE: "flame--glue",
    Kind.UNKNOWN: "flame--unknown",
    Kind.GROUP: "flame--group",
}
_ATTRIBUTES = {
    Kind.PYTHON: Style(),
    Kind.NATIVE: Style(),
    Kind.KERNEL: Style(italic=True),
    Kind.GLUE: Style(italic=True),
    Kind.UNKNOWN: Style(italic=True),
    Kind.GROUP: Style(bold=True),
}
_LAYER_COLOURS = (
    "#88ccee", "#117733", "#cc6677", "#44aa99", "#ddcc77", "#999933", "#aa4499", "#332288",
    "#882255", "#dddddd", "#8866ff",
)  # fmt: skip
"""For each built-in layer and OTHER. Paul Tol's "muted" colours: the colour-blind can tell them
apart."""
_PLAIN = Style()


class BoxStyle(NamedTuple):
    """How a box is drawn: its text style, whose background is the box's colour."""

    style: Style
    fill: Color | None


class PartOfCell(NamedTuple):
    """What a box fills of a cell that it does not fill whole."""

    start_eighth: int
    end_eighth: int
    fill: Color | None


BoxStyleOf = Callable[[int], BoxStyle]
LabelOf = Callable[[int, int], str]  # (node, cells) -> a name of at most so many cells
_Drawn = dict[int, tuple[int, list[Segment]]]
"""First cell -> number of cells, and what is drawn in them."""


@lru_cache(maxsize=4096)
def _edge(left: Color | None, right: Color | None) -> Style:
    if left is None or left.is_default:
        # The terminal's own background has no name as a foreground: swap both colours.
        return Style(color=right, bgcolor=left, reverse=True)
    return Style(color=left, bgcolor=right)


def draw_row(
    boxes: Sequence[Box], width: int, style_of: BoxStyleOf, label_of: LabelOf, background: Style
) -> Strip:
    drawn: _Drawn = {}
    partly_filled = defaultdict[int, list[PartOfCell]](list)
    previous_end, previous_fill = 0, None
    for node, start, end in _in_eighths(boxes, width):
        style, fill = style_of(node)
        (first, start_eighth), (last, end_eighth) = divmod(start, 8), divmod(end, 8)
        touches = previous_end == start or previous_end > 8 * first  # or is in the same cell
        looks_joined = touches and previous_fill == fill
        previous_end, previous_fill = end, fill
        if first == last:
            partly_filled[first].append(PartOfCell(start_eighth, end_eighth, fill))
            continue
        if start_eighth:
            partly_filled[first].append(PartOfCell(start_eighth, 8, fill))
            first += 1
        if end_eighth:
            partly_filled[last].append(PartOfCell(0, end_eighth, fill))
        room = last - first
        if room:
            # A line on the left sets the box apart from one of the same colour.
            needs_line = looks_joined or (fill is None and not start_eighth)
            has_line = needs_line and start >= 8 and room > 1
            line = [Segment("▏", _edge(background.bgcolor, fill))] if has_line else []
            cells = room - len(line)
            padding = " " if cells > 8 else ""
            label = label_of(node, cells - len(padding)) if cells > 3 else ""
            drawn[first] = room, [*line, Segment(fit(padding + label, cells), style)]
    for cell, parts in partly_filled.items():
        drawn[cell] = 1, [_partly_filled_cell(parts, background.bgcolor)]
    return _over_background(drawn, width, background)


def _in_eighths(boxes: Iterable[Box], width: int) -> Iterator[tuple[int, int, int]]:
    """Nodes with the start and end of their boxes in eighths of a cell, each at least one wide."""
    end = 0
    for node, _, x0, x1 in boxes:
        start = max(end, int(x0 * 8 + 0.5))
        if start >= width * 8:
            break
        end = min(max(start + 1, int(x1 * 8 + 0.5)), width * 8)
        yield node, start, end


def _over_background(drawn: _Drawn, width: int, background: Style) -> Strip:
    """Join what is drawn, with blanks between."""
    segments: list[Segment] = []
    next_cell = 0
    for first, (cells, parts) in sorted(drawn.items()):
        if first > next_cell:
            segments.append(Segment(" " * (first - next_cell), background))
        segments += parts
        next_cell = first + cells
    if next_cell < width:
        segments.append(Segment(" " * (width - next_cell), background))
    return Strip(segments, width)


def _partly_filled_cell(parts: list[PartOfCell], background: Color | None) -> Segment:
    """Draw a cell that can have two colours only: those of its two widest boxes, or of one and the
    background."""
    if len(parts) == 1:
        start, end, fill = parts[0]
        if end == 8 and start > 0:
            return Segment(_LEFT_EIGHTHS[start], _edge(background, fill))
        return Segment(_LEFT_EIGHTHS[end - start], _edge(fill, background))
    if len(parts) > 2:
        parts = sorted(sorted(parts, key=lambda part: part.start_eighth - part.end_eighth)[:2])
    (_, left_end, left_fill), (start, end, right_fill) = parts
    if end - start < 2 and left_end < 7 and start > left_end + 1:
        # The right one is a sliver apart from the left one, and is left out.
        return Segment(_LEFT_EIGHTHS[left_end], _edge(left_fill, background))
    return Segment(_LEFT_EIGHTHS[start], _edge(left_fill, right_fill))


def draw_plain_row(
    boxes: Sequence[Box], width: int, style_of: BoxStyleOf, label_of: LabelOf, background: Style
) -> Strip:
    """The row without colours: a box begins with a bar and is underlined, whole cells only."""
    drawn: _Drawn = {}
    previous_end = 0
    for node, _, x0, x1 in boxes:
        start, end = max(previous_end, round(x0)), min(width, round(x1))
        if end > start:
            room = end - start - 1
            label = label_of(node, room) if room > 2 else ""
            segment = Segment("▏" + fit(label, room), style_of(node).style)
            drawn[start] = end - start, [segment]
            previous_end = end
    return _over_background(drawn, width, background)


class Palette:
    """Styles of boxes for one theme: plain, faded and brightened.

    ``bases`` are the theme's colours per kind. Colours of a 16-colour theme cannot be shaded and
    are taken as they are; with ``mono`` there is none at all.
    """

    def __init__(
        self, bases: dict[Kind, TextualColor], background: TextualColor, mono: bool
    ) -> None:
        self.mono = mono
        self._bases = bases
        self._background = background
        self._box_styles: dict[tuple[Kind, int, str], BoxStyle] = {}
        self._layer_styles: dict[tuple[str, str], BoxStyle] = {}

    def style_of(self, frame: Frame, emphasis: str = "") -> BoxStyle:
        """The style of a frame's box; ``emphasis`` is "", "faded" or "bright"."""
        key = frame.kind, crc32(frame.symbol.encode("utf-8", "replace")) % SHADES, emphasis
        style = self._box_styles.get(key)
        if style is None:
            style = self._box_styles[key] = self._make_style(*key)
        return style

    def _make_style(self, kind: Kind, shade: int, emphasis: str) -> BoxStyle:
        attributes = _ATTRIBUTES[kind]
        if self.mono:
            extra = (
                Style(bold=True) if emphasis == "bright" else Style(dim=emphasis == "faded" or None)
            )
            return BoxStyle(Style(underline=True) + attributes + extra, None)
        base = self._bases[kind]
        if base.ansi is not None:
            text = TextualColor.parse("ansi_black").rich_color
            fill = base.rich_color
            extra = Style(bold=True) if emphasis == "bright" else Style()
            return BoxStyle(Style(color=text, bgcolor=fill) + attributes + extra, fill)
        colour = _shaded(base, shade)
        if emphasis == "faded":
            colour = self._background.blend(colour, 0.4)
        elif emphasis == "bright":
            colour = colour.lighten(0.12)
        return filled(colour, attributes)

    def style_of_layer(self, layer: str, emphasis: str = "") -> BoxStyle:
        style = self._layer_styles.get((layer, emphasis))
        if style is None:
            order = (*BUILT_IN_LAYERS, OTHER)
            index = order.index(layer) if layer in order else crc32(layer.encode()) % len(order)
            colour = TextualColor.parse(_LAYER_COLOURS[index])
            if emphasis == "faded":
                colour = self._background.blend(colour, 0.4)
            is_plain = self.mono or self._background.ansi is not None
            style = BoxStyle(Style(underline=True), None) if is_plain else filled(colour)
            self._layer_styles[layer, emphasis] = style
        return style


def filled(colour: TextualColor, attributes: Style = _PLAIN) -> BoxStyle:
    """A box in a colour, with text that is legible on it."""
    fill = colour.rich_color
    return BoxStyle(Style(color=black_or_white(colour).rich_color, bgcolor=fill) + attributes, fill)


def _shaded(base: TextualColor, shade: int) -> TextualColor:
    """Make the base lighter or darker, so that neighbours can be told apart."""
    hue, saturation, lightness = base.hsl
    lightness = min(0.8, max(0.2, lightness * (0.88 + 0.24 * shade / (SHADES - 1))))
    return TextualColor.from_hsl(hue, saturation, lightness)
