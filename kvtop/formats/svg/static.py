"""The boxes of the SVG as plain elements, for viewers that run no scripts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape

from kvtop.formats.svg.boxes import SvgBox, fill_class
from kvtop.profile.categories import LEGEND, category
from kvtop.profile.frames import Frame
from kvtop.profile.labels import shorten
from kvtop.util.formatting import amount

WIDTH = 1200
PAD = 12
ROW = 18
_CHARACTER_WIDTH = 7.23
_MIN_PIXELS_OF_BOX = 0.5
HEIGHT_OF_HEAD = 64
_NOTE_CHARACTER = 6.65


def foot_height(notes: list[str]) -> int:
    return 34 + 15 * len(notes)


@dataclass(frozen=True, slots=True)
class Page:
    """What is drawn, and what stands around it.

    ``paint`` has the class and the figures of every box, where they are not those of its frame and
    weight; ``legend`` has (class, words) instead of the kinds of code.
    """

    frames: list[Frame]
    boxes: list[SvgBox]
    total: int
    title: str
    unit: str
    notes: list[str]
    inverted: bool = False
    paint: Sequence[tuple[str, str]] | None = None
    legend: Sequence[tuple[str, str]] | None = None

    @property
    def rows(self) -> int:
        return max((box.depth for box in self.boxes), default=0) + 1

    @property
    def height(self) -> int:
        return self.foot + foot_height(self.notes)

    @property
    def foot(self) -> int:
        return HEIGHT_OF_HEAD + self.rows * ROW + 12


def min_drawn_weight(total: int) -> float:
    """The weight of the narrowest box that is drawn; at least 1."""
    return max(1.0, _MIN_PIXELS_OF_BOX * total / (WIDTH - 2 * PAD))


def static_parts(page: Page) -> Iterator[str]:
    yield f'<g class="static"><rect class="back" width="{WIDTH}" height="{page.height}"/>\n'
    yield f'<text class="title" x="{PAD}" y="25">{escape(page.title)}</text>\n'
    if page.notes:
        yield f'<text class="details" x="{PAD}" y="50">{escape(page.notes[0])}</text>\n'
    if page.total:
        yield from _boxes(page)
    y = page.foot
    yield from _legend(_categories(page.frames) if page.legend is None else page.legend, y)
    longest = int((WIDTH - 2 * PAD) / _NOTE_CHARACTER)
    for index, note in enumerate(page.notes):
        text = escape(note[:longest])
        yield f'<text class="note" x="{PAD}" y="{y + 32 + 15 * index}">{text}</text>\n'
    yield "</g>\n"


def _boxes(page: Page) -> Iterator[str]:
    scale = (WIDTH - 2 * PAD) / page.total
    names: dict[int, tuple[str, str]] = {}
    unit, rows = escape(page.unit), page.rows
    for number, (index, depth, weight_on_left, weight) in enumerate(page.boxes):
        frame = page.frames[index]
        if index not in names:
            names[index] = escape(frame.symbol), fill_class(frame)
        name, fill = names[index]
        if page.paint is None:
            figures = f"{amount(weight, unit)}, {100 * weight / page.total:.2f} %"
        else:
            fill, figures = page.paint[number]
        x = PAD + weight_on_left * scale
        width = weight * scale
        y = HEIGHT_OF_HEAD + (depth if page.inverted else rows - 1 - depth) * ROW
        letters = int((width - 6.8) / _CHARACTER_WIDTH)
        label = ""
        if letters >= 3 and (short := shorten(frame.symbol, letters)):
            label = f'<text x="{x + 4:.1f}" y="{y + 12.5}">{escape(short)}</text>'
        gap = 0.8 if width > 3 else 0.0
        rounded = ' rx="2"' if width > 6 else ""
        yield (
            f'<g class="box {fill}"><title>{name} ({figures})</title><rect x="{x:.2f}" y="{y}" '
            f'width="{width - gap:.2f}" height="{ROW - 1}"{rounded}/>'
            f"{label}</g>\n"
        )


def _categories(frames: list[Frame]) -> list[tuple[str, str]]:
    present = set(map(category, frames))
    return [(f"k{entry:d}s3", entry.name.lower()) for entry in LEGEND if entry in present]


def _legend(entries: Sequence[tuple[str, str]], y: int) -> Iterator[str]:
    x = float(PAD)
    for fill, name in entries:
        yield (
            f'<rect class="{fill}" x="{x:.1f}" y="{y + 2}" width="11" height="11" rx="2"/>'
            f'<text class="note" x="{x + 16:.1f}" y="{y + 12}">{escape(name)}</text>\n'
        )
        x += 34 + len(name) * _NOTE_CHARACTER
