"""The colors of all panes: a style for each meaning, such as "dim", "bad" or "cursor".

Each style is a CSS component class (``pane--dim``), so the theme decides its color. Textual
computes all of a widget's component styles in advance, which is a third of the CPU time of opening
a screen. Here a style is computed on first use, and cached until the theme, the focus or the
background changes.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import ClassVar, override

from rich.style import Style
from textual.css.styles import RenderStyles
from textual.dom import DOMNode
from textual.filter import ANSIToTruecolor, LineFilter
from textual.scroll_view import ScrollView
from textual.theme import Theme

from kvtop.widgets.toolkit.contrast import legible

DARK = Theme(
    name="kvtop-dark",
    primary="#6cb0f5",
    secondary="#c099f5",
    accent="#f2c063",
    warning="#f2c063",
    error="#f7768e",
    success="#7fd88f",
    foreground="#d8dae5",
    background="#16161c",
    surface="#1b1c25",
    panel="#20222f",
    variables={
        "text-primary": "#6cb0f5",
        "text-secondary": "#c099f5",
        "text-accent": "#f2c063",
        "text-warning": "#f2c063",
        "text-error": "#f7768e",
        "text-success": "#7fd88f",
        "text-muted": "#9096ab",
    },
)
LIGHT = Theme(
    name="kvtop-light",
    dark=False,
    primary="#1763b8",
    secondary="#7440c4",
    accent="#8f5a00",
    warning="#8f5a00",
    error="#c22548",
    success="#1a7034",
    foreground="#23252e",
    background="#fafaf7",
    surface="#f2f2ee",
    panel="#e9eaee",
    variables={
        "text-primary": "#1763b8",
        "text-secondary": "#7440c4",
        "text-accent": "#8f5a00",
        "text-warning": "#8f5a00",
        "text-error": "#c22548",
        "text-success": "#1a7034",
        "text-muted": "#5c6275",
    },
)

_DECORATIVE = frozenset(("pane--frame", "pane--faint", "pane--muted"))
"""The styles of borders, lines and bars. They are not used for text, so they need no minimum
contrast."""
_COMPUTED_STYLES: dict[Hashable, Style] = {}
"""A cache of computed styles that outlives the widgets, so that a screen opens faster the next
time."""


class StyledWidget(ScrollView):
    """A widget whose styles have names. The names say what text means, not what color it has.

    - ``dim``, ``bold``, ``head``, ``sorted``, ``match``, ``cursor``, ``key``: roles of text.
    - ``good``, ``warn``, ``bad``, ``loud``, ``accent``: state.
    - ``first``, ``second``, ``third``, ``counter``: series in charts.
    - ``app``, ``native``, ``kernel``: kinds of code, as in the flamegraph.
    - ``frame``, ``faint``, ``muted``: lines. ``title`` and ``brand``: the pane's and kvtop's name.
    """

    COMPONENT_CLASSES: ClassVar[set[str]] = {
        "pane--dim", "pane--bold", "pane--head", "pane--sorted", "pane--match", "pane--cursor",
        "pane--key", "pane--good", "pane--warn", "pane--bad", "pane--loud", "pane--accent",
        "pane--first", "pane--second", "pane--third", "pane--counter", "pane--app", "pane--native",
        "pane--kernel", "pane--frame", "pane--faint", "pane--muted", "pane--title", "pane--brand",
    }  # fmt: skip
    DEFAULT_CSS = """
    StyledWidget {
        border: round $foreground 25%;
        background: $background;
        color: $foreground;
        scrollbar-size-vertical: 1;
        scrollbar-color: $foreground 30%;
        scrollbar-background: $background;
        scrollbar-background-hover: $background;
        scrollbar-background-active: $background;
        overflow-x: hidden;
        & > .pane--dim { color: $text-muted; }
        & > .pane--bold { text-style: bold; }
        & > .pane--head { color: $text-muted; }
        & > .pane--sorted { color: $foreground; }
        & > .pane--match { text-style: underline; }
        & > .pane--cursor { background: $panel; }
        & > .pane--key { color: $text-accent; text-style: bold; }
        & > .pane--good { color: $text-success; }
        & > .pane--warn { color: $text-warning; }
        & > .pane--bad { color: $text-error; }
        & > .pane--loud { color: $background; background: $error; text-style: bold; }
        & > .pane--accent { color: $text-accent; }
        & > .pane--first { color: $text-primary; }
        & > .pane--second { color: $text-warning; }
        & > .pane--third { color: $text-success; }
        & > .pane--counter { color: #5ccfd6; }
        & > .pane--app { color: $text-warning; }
        & > .pane--native { color: $text-primary; }
        & > .pane--kernel { color: $text-secondary; }
        & > .pane--frame { color: $foreground 25%; }
        & > .pane--faint { color: $foreground 15%; }
        & > .pane--muted { color: $text-primary 50%; }
        & > .pane--title { color: $foreground; text-style: bold; }
        & > .pane--brand { color: $background; background: $primary; text-style: bold; }
        &:focus {
            border: round $primary;
            & > .pane--frame { color: $primary; }
        }
        &:ansi {
            border: round ansi_default;
            scrollbar-color: ansi_default;
            & > .pane--dim, & > .pane--frame { color: ansi_default; }
            & > .pane--head, & > .pane--faint { color: ansi_default; text-style: dim; }
            & > .pane--sorted { color: ansi_default; text-style: bold; }
            & > .pane--counter { color: ansi_cyan; }
            & > .pane--app { color: ansi_yellow; }
            & > .pane--native { color: ansi_cyan; }
            & > .pane--kernel { color: ansi_magenta; }
            & > .pane--muted { color: ansi_blue; }
            & > .pane--cursor { background: ansi_default; text-style: bold; }
            & > .pane--loud, & > .pane--brand {
                color: ansi_default;
                background: ansi_default;
                text-style: bold reverse;
            }
        }
        &:ansi:focus {
            border: heavy ansi_default;
            & > .pane--frame { color: ansi_default; }
            & > .pane--cursor { text-style: reverse; }
        }
        &:nocolor > .pane--cursor { text-style: bold; }
        &:nocolor:focus > .pane--cursor { text-style: reverse; }
        &:nocolor > .pane--loud { text-style: bold reverse; }
    }
    """

    def __init__(self, *, id: str | None = None, classes: str | None = None) -> None:
        super().__init__(id=id, classes=classes)
        self._style_cache: dict[str, Style] = {}
        self._plain: Style | None = None
        self._cache_key: object = None

    def style(self, name: str) -> Style:
        """Return a style by its name, or several combined (``"good bold"``); '' is no style."""
        style = self._style_cache.get(name)
        if style is None:
            parts = (self._style_of_component(f"pane--{part}") for part in name.split())
            style = self._style_cache[name] = sum(parts, Style.null())
        return style

    @property
    def plain(self) -> Style:
        """The pane's own style, cached because Textual walks all ancestors to compute it."""
        if self._plain is None:
            self._plain = self.rich_style
        return self._plain

    def _style_of_component(self, component: str) -> Style:
        style = self._style_cache.get(component)
        if style is None:
            key = type(self), component, self._style_inputs
            if key not in _COMPUTED_STYLES:
                _COMPUTED_STYLES[key] = self._compute_style(component)
            style = self._style_cache[component] = _COMPUTED_STYLES[key]
        return style

    @property
    def _style_inputs(self) -> Hashable:
        return self.app.theme, frozenset(self.pseudo_classes), self.classes, self.background_colors

    def _compute_style(self, component: str) -> Style:
        """Return a component's style, with translucent colors blended into the background.

        Textual's partial styles do not blend them.
        """
        style = self.get_component_rich_style(component, partial=True)
        styles = self.get_component_styles(component)
        if not styles.has_rule("color"):
            return style
        background = self.background_colors[1]
        if styles.has_rule("background"):
            background += styles.background
        color = styles.color
        if styles.auto_color and color.ansi is None:
            color = background.get_contrast_text(color.a)
        shown = background + color
        is_truecolor = shown.ansi is None and background.ansi is None
        if is_truecolor and component not in _DECORATIVE:
            shown = legible(shown, background)
            if not styles.has_rule("background"):
                # The text may also be drawn in the row under the cursor.
                cursor = background + self.get_component_styles("pane--cursor").background
                shown = legible(shown, cursor)
        return style + Style(color=shown.rich_color)

    def restyle(self) -> None:
        """Discard the cached styles and redraw."""
        self._style_cache.clear()
        self._plain = None
        self._component_styles.clear()
        self.refresh()

    # Overrides of Textual's methods

    @override
    def notify_style_update(self) -> None:
        """Discard the cached styles if the theme, the classes or the background have changed.

        The check is needed because Textual calls this method whenever a screen is resumed.
        """
        super().notify_style_update()
        cache_key = self._style_inputs
        if cache_key != self._cache_key:
            self._cache_key = cache_key
            self.restyle()

    @classmethod
    @override
    def _get_component_classes(cls) -> frozenset[str]:  # type: ignore[override]
        """Return no classes, so that Textual does not precompute any component style."""
        return frozenset()

    @override
    def get_component_styles(self, *names: str) -> RenderStyles:
        """Return the styles of the named components, computing each on first use."""
        declared = super()._get_component_classes()
        for name in declared.intersection(names).difference(self._component_styles):
            node = DOMNode(classes=name)
            node._attach(self)
            self.app.stylesheet.apply(node)
            self._component_styles[name] = node.styles
        return super().get_component_styles(*names)

    @override
    def get_line_filters(self) -> Sequence[LineFilter]:
        """Return Textual's line filters without the one that converts ANSI colors.

        That filter would scan every line on every refresh.
        """
        filters = super().get_line_filters()
        return [
            line_filter for line_filter in filters if not isinstance(line_filter, ANSIToTruecolor)
        ]
