"""The colors of flamegraph frames in the current theme."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

from msgspec import Struct
from rich.color import Color as RichColor
from rich.style import Style
from textual.color import WHITE, Color

from kvtop.model.profile.categories import SHADES, Category, category, shade_of
from kvtop.model.profile.frames import Frame
from kvtop.widgets.toolkit.contrast import black_or_white, legible

COMPONENT_OF_CATEGORY = {
    Category.APPLICATION: "flame--application",
    Category.LIBRARY: "flame--library",
    Category.KERNEL: "flame--kernel",
    Category.INTERPRETER: "flame--library",
    Category.UNSYMBOLIZED: "flame--unsymbolized",
    Category.GROUP: "flame--group",
}
# Each shade shifts the base color by (hue in degrees, saturation factor, lightness).
_SHADES = (
    (0, 1.0, 0.0),
    (-3, 0.88, -0.07),
    (2, 1.02, 0.08),
    (-7, 0.78, -0.05),
    (4, 0.95, 0.04),
    (-5, 1.0, 0.03),
    (1, 0.85, -0.04),
)
# A shade stands for a library, so these must be easy to tell apart: four hues in three tones.
# The hues run from blue to teal. In the other direction, they would resemble the kernel's purple.
_LIBRARY_SHADES = tuple(
    (degrees, saturation_factor, lightness)
    for saturation_factor, lightness in ((1.0, 0.0), (1.0, 0.14), (0.5, -0.04))
    for degrees in (0, -33, -11, -22)
)
# Without color, the text style tells the categories apart.
_MONO_STYLES = {
    Category.APPLICATION: Style(bold=True),
    Category.KERNEL: Style(italic=True),
}
_MIN_LIGHTNESS_TO_DARKEN = 0.605
"""Colors below this lightness get only lighter shades, because darker ones would need white labels
instead of black."""
_BRIGHT_ANSI_OFFSET = 8
FADED_OPACITY = 0.4
_HOVER_LIGHTENING = 0.1
_WHITE_ON_SELECTED_STACK = 0.5
_DEEPENING_ON_SELECTED_STACK = 0.12
"""Lightness subtracted from the selected stack's frames on a light background, where lightening
would make them fade."""


class FrameStyle(Struct, frozen=True):
    """The style of a frame's label, and its fill color if it has one."""

    text: Style
    fill: RichColor | None


class Emphasis(Enum):
    """How much a frame stands out, for example as a search match."""

    NORMAL = auto()
    FADED = auto()
    HOVERED = auto()
    ON_SELECTED_STACK = auto()


_LIGHTNESS_OF_NARROW = {
    Emphasis.NORMAL: (0.28, 0.84),
    Emphasis.FADED: (0.15, 0.55),
    Emphasis.HOVERED: (0.36, 0.97),
    Emphasis.ON_SELECTED_STACK: (0.36, 0.97),
}
"""The lightness of a narrow box's fill and of its name. With 256 colors, darker amber is olive."""
_SATURATION_OF_NARROW, _CONTRAST_OF_NARROW_SHADES = 0.9, 0.25
"""Factors for a shade's saturation, and for its difference in lightness from the base color."""
_HUE_OF_YELLOW, _REDDENING_OF_DARK_AMBER = 60 / 360, 6 / 360
"""Fractions of the color wheel. A dark amber looks like mustard unless it moves toward red."""


class Palette:
    """Frame styles for one theme.

    ``colors`` has the base color of each category. An ANSI color has only two shades, normal and
    bright. With ``mono``, no color is used at all.

    On a dark background, a narrow box is dark and has a light name. The name can then run over the
    box's edge without changing its color, and the wide boxes stand out.
    """

    def __init__(self, colors: Mapping[Category, Color], background: Color, mono: bool) -> None:
        self.mono = mono
        self._colors = colors
        self._background = background
        self._frame_styles: dict[tuple[Category, int, Emphasis, bool], FrameStyle] = {}
        is_ansi = any(color.ansi is not None for color in colors.values())
        self.has_dark_boxes = not mono and not is_ansi and black_or_white(background) == WHITE

    def frame_style(
        self, frame: Frame, emphasis: Emphasis = Emphasis.NORMAL, is_narrow: bool = False
    ) -> FrameStyle:
        """Return the style of a frame. A function has the same shade wherever it appears."""
        frame_category = category(frame)
        if frame_category is Category.GROUP:
            return self.category_style(frame_category, 0, emphasis, is_narrow)
        # The middle shade is the theme's own color, which the legend shows.
        shade = (shade_of(frame) - SHADES // 2) % SHADES
        return self.category_style(frame_category, shade, emphasis, is_narrow)

    def category_style(
        self,
        frame_category: Category,
        shade: int = 0,
        emphasis: Emphasis = Emphasis.NORMAL,
        is_narrow: bool = False,
    ) -> FrameStyle:
        """Return the style of a frame in a category.

        ``shade`` varies the category's color, so that neighboring frames can be told apart.
        """
        key = frame_category, shade, emphasis, is_narrow
        if key not in self._frame_styles:
            self._frame_styles[key] = self._make_style(*key)
        return self._frame_styles[key]

    def _make_style(
        self, frame_category: Category, shade: int, emphasis: Emphasis, is_narrow: bool
    ) -> FrameStyle:
        is_on_stack = emphasis is Emphasis.ON_SELECTED_STACK
        if self.mono:
            style = Style(underline=True, dim=emphasis is Emphasis.FADED, reverse=is_on_stack)
            return FrameStyle(style + _MONO_STYLES.get(frame_category), None)
        color = self._colors[frame_category]
        if color.ansi is not None:
            is_bright = shade % 2 == 1 and 0 <= color.ansi < _BRIGHT_ANSI_OFFSET
            fill = (
                RichColor.from_ansi(color.ansi + _BRIGHT_ANSI_OFFSET)
                if is_bright
                else color.rich_color
            )
            style = Style(color="black", bgcolor=fill, bold=emphasis is Emphasis.HOVERED)
            return FrameStyle(style + Style(underline=is_on_stack), fill)
        if is_on_stack and self._background.brightness > color.brightness:
            return filled(_deepened(color))
        shades = _LIBRARY_SHADES if frame_category is Category.LIBRARY else _SHADES
        shaded = _shaded(color, *shades[shade % len(shades)])
        if is_narrow and self.has_dark_boxes:
            return _dark(color, shaded, emphasis)
        return self._emphasized(shaded, emphasis)

    def _emphasized(self, color: Color, emphasis: Emphasis) -> FrameStyle:
        if emphasis is Emphasis.FADED:
            return filled(self._background.blend(color, FADED_OPACITY))
        if emphasis is Emphasis.HOVERED:
            return filled(color.lighten(_HOVER_LIGHTENING))
        if emphasis is Emphasis.ON_SELECTED_STACK:
            return filled(color.blend(WHITE, _WHITE_ON_SELECTED_STACK))
        return filled(color)


def filled(color: Color) -> FrameStyle:
    """Return the style of a frame with this fill color and a legible label."""
    fill = color.rich_color
    return FrameStyle(Style(color=black_or_white(color).rich_color, bgcolor=fill), fill)


def _dark(base: Color, shaded: Color, emphasis: Emphasis) -> FrameStyle:
    """Return the style of a narrow box on a dark background."""
    hue, saturation, lightness = shaded.hsl
    of_fill, of_name = _LIGHTNESS_OF_NARROW[emphasis]
    of_fill += _CONTRAST_OF_NARROW_SHADES * (lightness - base.hsl.l)
    if hue < _HUE_OF_YELLOW:
        hue = max(0.0, hue - _REDDENING_OF_DARK_AMBER)
    fill = Color.from_hsl(hue, _SATURATION_OF_NARROW * saturation, of_fill)
    name = Color.from_hsl(base.hsl.h, 0 if emphasis is Emphasis.FADED else base.hsl.s, of_name)
    text = Style(color=legible(name, fill).rich_color, bgcolor=fill.rich_color)
    return FrameStyle(text, fill.rich_color)


def _shaded(base: Color, degrees: int, saturation_factor: float, lightness_shift: float) -> Color:
    hue, saturation, lightness = base.hsl
    if lightness < _MIN_LIGHTNESS_TO_DARKEN:
        lightness_shift = max(lightness_shift, -lightness_shift / 2)
    return Color.from_hsl(
        (hue + degrees / 360) % 1,
        min(1.0, saturation * saturation_factor),
        min(1.0, max(0.0, lightness + lightness_shift)),
    )


def _deepened(base: Color) -> Color:
    """Return a darker, more saturated color.

    Without the extra saturation, a 256-color terminal would show olive or brown.
    """
    hue, saturation, lightness = base.hsl
    return Color.from_hsl(hue, min(1.0, 2 * saturation), lightness - _DEEPENING_ON_SELECTED_STACK)
