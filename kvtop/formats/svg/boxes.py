"""Lays out and colors the boxes of an SVG flamegraph."""

from __future__ import annotations

import colorsys
from functools import cache
from itertools import accumulate, groupby
from typing import NamedTuple

from msgspec import Struct

from kvtop.model.profile.categories import SHADES, Category, category, shade_of
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.tree import ROOT, CallTree


class _Tone(Struct, frozen=True):
    """A saturation and a range of lightness for HSL colors, in percent."""

    saturation: int
    min_lightness: int
    max_lightness: int


class _Palette(Struct, frozen=True):
    hues: tuple[int, int]
    """The first and the last hue, in degrees."""
    light: _Tone
    dark: _Tone


# The hues and the dark tones are close to those of the terminal's flamegraph.
_PALETTES = {
    Category.APPLICATION: _Palette((30, 46), light=_Tone(86, 66, 77), dark=_Tone(78, 56, 68)),
    Category.LIBRARY: _Palette((178, 222), light=_Tone(64, 64, 85), dark=_Tone(60, 58, 74)),
    Category.KERNEL: _Palette((268, 284), light=_Tone(60, 73, 83), dark=_Tone(46, 62, 72)),
    Category.INTERPRETER: _Palette((146, 172), light=_Tone(26, 74, 82), dark=_Tone(26, 58, 66)),
    Category.UNSYMBOLIZED: _Palette((220, 230), light=_Tone(8, 72, 79), dark=_Tone(11, 57, 64)),
    Category.GROUP: _Palette((220, 220), light=_Tone(10, 84, 88), dark=_Tone(19, 70, 74)),
}


class SvgBox(NamedTuple):
    """The position and width of a box, in units of weight."""

    frame: int
    """An index into the call tree's ``frames``."""
    depth: int
    weight_on_left: int
    weight: int


def layout_boxes(tree: CallTree, min_weight: float) -> list[SvgBox]:
    """Return a box for every node with at least ``min_weight``, in depth-first order."""
    totals, self_weights, depths, frames = tree.total, tree.self_weight, tree.depth, tree.frame
    # A box starts after the self weight of all earlier nodes, except its ancestors, whose self
    # weight is drawn to the right of their children. If main has a self weight of 5 and calls read
    # (1) and write (3), then write starts at 5 + 1 - 5 = 1.
    weight_before = list(accumulate(self_weights, initial=0))
    ancestor_weight_at_depth = [0] * (max(depths) + 2)
    boxes = []
    for node in [node for node, total in enumerate(totals) if total >= min_weight]:
        depth = depths[node]
        ancestor_weight = ancestor_weight_at_depth[depth]
        boxes.append(
            SvgBox(frames[node], depth, weight_before[node] - ancestor_weight, totals[node])
        )
        ancestor_weight_at_depth[depth + 1] = ancestor_weight + self_weights[node]
    return boxes


class NarrowRun(NamedTuple):
    """Adjacent frames with one parent that are each too narrow for a box, in units of weight."""

    frames: int
    depth: int
    weight_on_left: int
    weight: int


def narrow_runs(tree: CallTree, min_weight: float) -> list[NarrowRun]:
    """Return the runs of frames below ``min_weight`` that together reach it.

    Without a mark, such a run would look like self time of its parent.
    """
    runs = []
    pending = [(ROOT, 0)]
    while pending:
        parent, left = pending.pop()
        children = (child for child in tree.children(parent) if tree.total[child])
        for is_narrow, group in groupby(children, lambda child: tree.total[child] < min_weight):
            nodes = list(group)
            *lefts, right = accumulate((tree.total[node] for node in nodes), initial=left)
            if not is_narrow:
                pending += zip(nodes, lefts, strict=True)
            elif right - left >= min_weight:
                runs.append(NarrowRun(len(nodes), tree.depth[parent] + 1, left, right - left))
            left = right
    return runs


def fill_class(frame: Frame) -> str:
    """Return the CSS class that gives a frame its color."""
    return _class_name(category(frame), shade_of(frame))


def legend_class(frame_category: Category) -> str:
    """Return the CSS class of a category's swatch in the legend."""
    return _class_name(frame_category, SHADES // 2)


@cache
def stylesheet() -> str:
    """Return the CSS rules of all fill classes, for the light and the dark theme."""
    light, dark = [], []
    for frame_category, palette in _PALETTES.items():
        light += _css_rules(frame_category, palette.hues, palette.light)
        dark += _css_rules(frame_category, palette.hues, palette.dark)
    return "\n".join([*light, "@media screen and (prefers-color-scheme: dark){", *dark, "}\n"])


def _class_name(frame_category: Category, shade: int) -> str:
    return f"k{frame_category:d}s{shade}"


def _css_rules(frame_category: Category, hues: tuple[int, int], tone: _Tone) -> list[str]:
    rules = []
    for shade in range(SHADES):
        name = _class_name(frame_category, shade)
        rules.append(f".{name},.{name}>rect{{fill:{_color(hues, tone, shade)}}}")
    return rules


def _color(hues: tuple[int, int], tone: _Tone, shade: int) -> str:
    first_hue, last_hue = hues
    hue = first_hue + (last_hue - first_hue) * shade / (SHADES - 1)
    # Shuffle the lightness, so that shades with similar hues are still easy to tell apart.
    lightness_step = shade * 5 % SHADES
    lightness_range = tone.max_lightness - tone.min_lightness
    lightness = tone.min_lightness + lightness_range * lightness_step / (SHADES - 1)
    rgb = colorsys.hls_to_rgb(hue / 360, lightness / 100, tone.saturation / 100)
    return "#" + "".join(f"{round(255 * channel):02x}" for channel in rgb)
