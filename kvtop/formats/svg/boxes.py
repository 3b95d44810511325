"""The boxes of an SVG flamegraph: which are wide enough to be drawn, where, in which colour."""

from __future__ import annotations

import colorsys
from collections.abc import Sequence
from functools import cache
from itertools import accumulate
from typing import NamedTuple
from zlib import crc32

from kvtop.profile.categories import Category, category
from kvtop.profile.frames import Frame
from kvtop.profile.tree import CallTree

SHADES = 8
_Range = tuple[int, int]
_Page = tuple[int, int, int]
# Hues in degrees, then (saturation, lightness from, lightness to) in % for light and dark pages.
_HUES: dict[Category, tuple[_Range, _Page, _Page]] = {
    Category.APPLICATION: ((30, 46), (86, 66, 77), (62, 25, 34)),
    Category.LIBRARY: ((204, 220), (64, 70, 81), (46, 27, 37)),
    Category.KERNEL: ((268, 284), (60, 73, 83), (40, 35, 45)),
    Category.INTERPRETER: ((146, 172), (26, 74, 82), (20, 32, 39)),
    Category.UNSYMBOLIZED: ((220, 230), (8, 72, 79), (7, 33, 39)),
    Category.GROUP: ((220, 220), (10, 84, 88), (8, 24, 28)),
}


class SvgBox(NamedTuple):
    """``frame`` is an index into the profile's frames."""

    frame: int
    depth: int
    weight_on_left: int
    weight: int


def boxes_of(profile: CallTree, min_weight: float) -> list[SvgBox]:
    """Lay out every node that weighs at least ``min_weight``, parents before children."""
    total, own, depth, frame = profile.total, profile.self_weight, profile.depth, profile.frame
    # A box begins after the own weight of all nodes before it. The own weight of its ancestors is
    # on their right side, so that it is subtracted: if main has 5 samples of its own, read 1 and
    # write 3, both called by main, then write begins at 5 + 1 - 5 = 1.
    before = list(accumulate(own, initial=0))
    above = [0] * (max(depth) + 2)
    """Depth -> the own weight of the ancestors of the next box there."""
    boxes = []
    for node in [node for node, weight in enumerate(total) if weight >= min_weight]:
        level = depth[node]
        boxes.append(SvgBox(frame[node], level, before[node] - above[level], total[node]))
        above[level + 1] = above[level] + own[node]
    return boxes


def boxes_without(left_out: Sequence[bool], profile: CallTree, min_weight: float) -> list[SvgBox]:
    """Lay out a profile without some frames, whose time counts for their callers.

    ``left_out`` says for each frame whether it is one of them. Narrow boxes are skipped with all
    above them: that takes a fraction of the time of a second tree.
    """
    total, frame = profile.total, profile.frame
    ends = profile.ends
    boxes = []
    pending = [(SvgBox(frame[0], 0, 0, total[0]), [0])] if total[0] >= min_weight else []
    while pending:
        box, nodes = pending.pop()
        boxes.append(box)
        children: dict[int, list[int]] = {}
        # Grows in the loop: what a frame that is left out called, counts as called by its caller.
        for node in nodes:
            child, end = node + 1, ends[node]
            while child < end:
                index = frame[child]
                if left_out[index]:
                    nodes.append(child)
                else:
                    children.setdefault(index, []).append(child)
                child = ends[child]
        weight_on_left = box.weight_on_left
        for index in sorted(children):
            members = children[index]
            weight = sum([total[node] for node in members])
            if weight >= min_weight:
                pending.append((SvgBox(index, box.depth + 1, weight_on_left, weight), members))
            weight_on_left += weight
    return boxes


def shade(frame: Frame) -> int:
    return crc32(frame.symbol.encode("utf-8", "replace")) % SHADES


def fill_class(frame: Frame) -> str:
    return f"k{category(frame):d}s{shade(frame)}"


@cache
def stylesheet() -> str:
    light = "\n".join(_rules({kind: (hues, page) for kind, (hues, page, _) in _HUES.items()}))
    dark = "\n".join(_rules({kind: (hues, page) for kind, (hues, _, page) in _HUES.items()}))
    return f"{light}\n@media screen and (prefers-color-scheme: dark){{\n{dark}\n}}\n"


def _rules(pages: dict[Category, tuple[_Range, _Page]]) -> list[str]:
    return [
        f".k{kind:d}s{shade},.k{kind:d}s{shade}>rect{{fill:{_colour(hues, page, shade)}}}"
        for kind, (hues, page) in pages.items()
        for shade in range(SHADES)
    ]


def _colour(hues: _Range, page: _Page, shade: int) -> str:
    (first, last), (saturation, low, high) = hues, page
    hue = first + (last - first) * shade / (SHADES - 1)
    # Neighbouring hues get distant lightness, so that siblings stand apart.
    lightness = low + (high - low) * (shade * 3 % SHADES) / (SHADES - 1)
    rgb = colorsys.hls_to_rgb(hue / 360, lightness / 100, saturation / 100)
    return "#" + "".join(f"{round(255 * part):02x}" for part in rgb)
