"""Draw one row of a flamegraph.

A terminal cell has only two colors. Frames therefore cover whole cells, and the last cell of each
holds a partial block, which leaves a thin gap in the background color: ``main  ▊parse▊``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache

from rich.color import Color
from rich.segment import Segment
from rich.style import Style
from textual.strip import Strip

from kvtop.model.profile.layout import Box
from kvtop.widgets.flamegraph.palette import FrameStyle
from kvtop.widgets.toolkit.line import fit, width_of

RIGHT_EDGE = "▊"
LEFT_EDGE = "▏"
"""Marks the start of a frame that has no fill color."""
_MIN_LABEL_CELLS = 3


def draw_row(
    boxes: Sequence[Box],
    width: int,
    style_of: Callable[[int], FrameStyle],
    label_of: Callable[[int, int], str],
    background: Style,
) -> Strip:
    """Draw frames whose edges are on cell boundaries, in order from left to right.

    ``label_of(node, cells)`` returns a label that is at most ``cells`` wide.
    """
    segments: list[Segment] = []
    cursor = 0
    for box in boxes:
        start, end = int(box.x0), int(box.x1)
        if start > cursor:
            segments.append(Segment(" " * (start - cursor), background))
        style = style_of(box.node)
        cells = end - start - 1
        label = label_of(box.node, cells) if cells >= _MIN_LABEL_CELLS else ""
        if style.fill is None:
            segments.append(Segment(LEFT_EDGE + fit(label, cells), background + style.text))
        else:
            if cells:
                padding = " " if width_of(label) < cells else ""
                segments.append(Segment(fit(padding + label, cells), style.text))
            segments.append(Segment(RIGHT_EDGE, _edge_style(style.fill, background.bgcolor)))
        cursor = end
    if cursor < width:
        segments.append(Segment(" " * (width - cursor), background))
    return Strip(segments, width)


@lru_cache(maxsize=1024)
def _edge_style(fill: Color, background: Color | None) -> Style:
    return Style(color=fill, bgcolor=background)
