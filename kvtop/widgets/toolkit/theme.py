"""The colours of all panes: a style for each meaning, such as "dim", "bad" or "cursor".

Each is a CSS component class (``pane--dim``), so that themes decide. Textual computes those of a
widget all at once, a third of the CPU time of opening a screen. Here a style is computed when it is
first drawn with, and kept until the theme, the focus or the background changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from rich.style import Style
from textual.css.styles import RenderStyles
from textual.dom import DOMNode
from textual.filter import ANSIToTruecolor, LineFilter
from textual.scroll_view import ScrollView

from kvtop.widgets.toolkit.contrast import legible


class StyledWidget(ScrollView):
    COMPONENT_CLASSES: ClassVar[set[str]] = {
        "pane--dim", "pane--head", "pane--sorted", "pane--cursor", "pane--good", "pane--warn",
        "pane--bad", "pane--accent", "pane--first", "pane--second", "pane--third", "pane--loud",
        "pane--match", "pane--bold", "pane--app", "pane--native", "pane--kernel",
    }  # fmt: skip
    DEFAULT_CSS = """
    StyledWidget {
        border: round $foreground 30%;
        border-title-color: $foreground;
        border-title-style: bold;
        border-subtitle-color: $text-muted;
        background: $background;
        color: $foreground;
        scrollbar-size-vertical: 1;
        scrollbar-color: $foreground 30%;
        scrollbar-background: $background;
        scrollbar-background-hover: $background;
        scrollbar-background-active: $background;
        overflow-x: hidden;
        & > .pane--dim { color: $text-muted; }
        & > .pane--head { color: $text-muted; }
        & > .pane--sorted { color: $foreground; text-style: bold; }
        & > .pane--cursor { background: $panel; }
        & > .pane--good { color: $text-success; }
        & > .pane--warn { color: $text-warning; }
        & > .pane--bad { color: $text-error; text-style: bold; }
        & > .pane--accent { color: $text-accent; }
        & > .pane--first { color: $text-primary; }
        & > .pane--second { color: $text-warning; }
        & > .pane--third { color: $text-success; }
        & > .pane--app { color: $text-warning; }
        & > .pane--native { color: $text-primary; }
        & > .pane--kernel { color: #b388eb; }
        & > .pane--loud { color: $background; background: $error; text-style: bold; }
        & > .pane--match { text-style: underline; }
        & > .pane--bold { text-style: bold; }
        &.bare { border: none; padding: 0 1; &:focus { border: none; } }
        &.bare > .pane--cursor { background: $background; }
        &.bare:focus > .pane--cursor { background: $block-cursor-background; }
        &:focus {
            border: round $primary;
            border-title-color: $text-primary;
            & > .pane--cursor {
                color: $block-cursor-foreground;
                background: $block-cursor-background;
            }
        }
        &:ansi {
            border: round ansi_default;
            scrollbar-color: ansi_default;
            & > .pane--dim { color: ansi_default; }
            & > .pane--head { color: ansi_default; text-style: dim; }
            & > .pane--sorted { color: ansi_default; text-style: bold; }
            & > .pane--kernel { color: ansi_magenta; }
            & > .pane--cursor { text-style: bold; }
            & > .pane--loud {
                color: ansi_default;
                background: ansi_default;
                text-style: bold reverse;
            }
        }
        &:ansi:focus {
            border: heavy ansi_default;
            & > .pane--cursor {
                color: ansi_default;
                background: ansi_default;
                text-style: reverse;
            }
        }
        &:nocolor > .pane--cursor { text-style: bold; }
        &:nocolor:focus > .pane--cursor { text-style: reverse; }
        &:nocolor > .pane--loud { text-style: bold reverse; }
    }
    """

    def __init__(self, *, id: str | None = None, classes: str | None = None) -> None:
        super().__init__(id=id, classes=classes)
        self._known_styles: dict[str, Style] = {}
        self._plain: Style | None = None
        self._styled_for: object = None
        """Theme, classes and background when the styles were last forgotten."""

    def style(self, name: str) -> Style:
        """The style of ``pane--name``, to lie over a row's own; the null style for ''."""
        return self._style_of_component(f"pane--{name}") if name else Style.null()

    @property
    def plain(self) -> Style:
        """The pane's own style, kept because Textual looks through all ancestors each time."""
        if self._plain is None:
            self._plain = self.rich_style
        return self._plain

    def _style_of_component(self, component: str) -> Style:
        style = self._known_styles.get(component)
        if style is None:
            style = self._known_styles[component] = self._compute_style(component)
        return style

    def _compute_style(self, component: str) -> Style:
        """Mix translucent colours with what they stand on: Textual's partial styles do not."""
        style = self.get_component_rich_style(component, partial=True)
        styles = self.get_component_styles(component)
        if not styles.has_rule("color"):
            return style
        background = self.background_colors[1]
        if styles.has_rule("background"):
            background += styles.background
        colour = styles.color
        if styles.auto_color and colour.ansi is None:
            colour = background.get_contrast_text(colour.a)
        shown = background + colour
        if shown.ansi is None and background.ansi is None:
            shown = legible(shown, background)
        return style + Style(color=shown.rich_color)

    def restyle(self) -> None:
        """Forget all styles and draw anew."""
        self._known_styles.clear()
        self._plain = None
        self._component_styles.clear()
        self.refresh()

    # What Textual calls

    def notify_style_update(self) -> None:
        """Restyle only on a change: Textual calls this whenever a screen comes back."""
        super().notify_style_update()
        styled_for = self.app.theme, self.pseudo_classes, self.classes, self.background_colors
        if styled_for != self._styled_for:
            self._styled_for = styled_for
            self.restyle()

    @classmethod
    def _get_component_classes(cls) -> frozenset[str]:  # type: ignore[override]
        """Have Textual compute no style in advance."""
        return frozenset()

    def get_component_styles(self, *names: str) -> RenderStyles:
        """Compute the CSS of a component when it is first asked for."""
        declared = super()._get_component_classes()
        for name in declared.intersection(names).difference(self._component_styles):
            node = DOMNode(classes=name)
            node._attach(self)
            self.app.stylesheet.apply(node)
            self._component_styles[name] = node.styles
        return super().get_component_styles(*names)

    def get_line_filters(self) -> Sequence[LineFilter]:
        """Drop the filter that looks for numbered colours in every line at every refresh."""
        filters = super().get_line_filters()
        return [
            line_filter for line_filter in filters if not isinstance(line_filter, ANSIToTruecolor)
        ]
