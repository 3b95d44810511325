"""The base of every pane: a bordered widget that draws itself line by line.

A subclass builds its lines in ``draw``. They are cached until ``redraw`` is called, and only the
lines that changed are then sent to the terminal. A `Pane` redraws itself when the part of the run
state that it shows has changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, override

from textual import events
from textual.binding import Binding, BindingType
from textual.geometry import Offset, Region, Size
from textual.strip import Strip
from textual.widget import Widget

from kvtop.model.events import Health
from kvtop.model.state.run_state import RunState
from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern
from kvtop.widgets.keys import Key
from kvtop.widgets.toolkit.border import Label, PlacedLabel, frame_line, place_labels, text_label
from kvtop.widgets.toolkit.errors import SurvivesErrors, report_survived
from kvtop.widgets.toolkit.line import Piece, Span, strip_of, wrap
from kvtop.widgets.toolkit.theme import StyledWidget

_FRAME_CHARACTERS = {"round": ("╭─╮", "╰─╯"), "heavy": ("┏━┓", "┗━┛")}
ERROR_SECONDS = 10.0
"""Seconds for which a pane shows an error from a key handler, a message handler or a worker. This
is long enough to note the path in the error message."""


class HasKeys:
    """A mixin that turns the class attribute ``KEYS`` into Textual's bindings."""

    KEYS: ClassVar[tuple[Key, ...]] = ()
    BINDINGS: ClassVar[list[BindingType]]

    def __init_subclass__(cls, **options: Any) -> None:
        if "KEYS" in vars(cls):
            cls.BINDINGS = [
                Binding(keys, action, show=False, priority=keys == "ctrl+c")
                for key in cls.KEYS
                for keys, action in key.actions
                if keys
            ]
        super().__init_subclass__(**options)


class LineWidget(SurvivesErrors, HasKeys, StyledWidget, can_focus=True):
    """A framed widget that draws its own lines and caches them.

    `draw` runs again only after `redraw`, or when the size, scroll position, focus or theme has
    changed. Only the lines that differ are sent to the terminal.
    """

    NAME: ClassVar[str] = ""

    def __init__(self, *, id: str | None = None, classes: str | None = None) -> None:
        super().__init__(id=id, classes=classes)
        self.number: int | None = None
        """The digit key that maximizes the pane on the dashboard, or None if there is no such
        key.
        """
        self._title = self.NAME
        self._subtitle: tuple[str, ...] = ()
        self._frame_labels: dict[int, list[PlacedLabel]] = {}
        self._frame_lines: dict[int, Strip] = {}
        self._lines: list[Strip] = []
        self._is_stale = True
        self._drawn_geometry: object = None
        self._line_width: int | None = None
        """`inner_width`, cached while drawing because Textual recomputes it on each access."""
        self._update_error = ""
        self._recent_error = ""
        """The message of a recent error, for example from a key handler, shown for `ERROR_SECONDS`.
        Errors in data updates are kept separately.
        """

    # Hooks for subclasses

    def draw(self, width: int, height: int) -> list[Strip]:
        """Return the visible lines from top to bottom. Missing lines are left blank."""
        raise NotImplementedError

    def update_border(self) -> None:
        """Update the title and subtitle. This hook runs when the data or the size has changed."""

    def offers(self, action: str) -> bool:
        """Return whether the key binding for ``action`` would currently have any effect."""
        return True

    def title_label(self) -> Label:
        """Return the label at the top left of the frame."""
        if self.number is None:
            return text_label(self._title, "title")
        spans = (f"{self.number} ", "key"), (self._title, "title")
        return Label(spans, f"screen.maximize_pane({self.number})")

    def status_labels(self) -> Sequence[Label]:
        """Return the labels at the top right of the frame, the most important first."""
        return ()

    def footer_labels(self) -> Sequence[Label]:
        """Return the labels at the bottom right of the frame, the most important first."""
        return [text_label(text) for text in self._subtitle]

    def place_footer(self, width: int) -> list[PlacedLabel]:
        """Return the labels in the bottom line of the frame, which is ``width`` cells long."""
        return place_labels(None, self.footer_labels(), width)

    def forget(self) -> None:
        """Reset the widget's data and selection, so that its closed screen can be reused."""
        self.scroll_to(y=0, animate=False, immediate=True, force=True)
        self._lines, self._is_stale = [], True
        self.refresh()

    # Drawing

    def redraw(self) -> None:
        """Draw again, and refresh the lines that changed."""
        self._is_stale = True
        is_in_place = self._lines and self._geometry == self._drawn_geometry
        if not is_in_place or not self.is_mounted or not self.is_on_screen:
            self.refresh()  # Textual requests all lines when they become visible.
            return
        lines_before, frame_before = self._lines, self._frame_lines
        self._update_lines()
        changed = [
            Region(0, y, self.inner_width, 1)
            for y, line in enumerate(self._lines)
            if line != lines_before[y]
        ]
        changed += self._changed_frame_regions(frame_before)
        if changed:
            self.refresh(*changed)

    @override
    def render_lines(self, crop: Region) -> list[Strip]:
        """Return the rendered lines, replacing Textual's top and bottom border with ours."""
        self._update_lines()
        strips = list(super().render_lines(crop))
        for y, line in self._frame_lines.items():
            if crop.y <= y < crop.bottom:
                strips[y - crop.y] = line.crop(crop.x, crop.right)
        return strips

    @override
    def render_line(self, y: int) -> Strip:
        return self._lines[y] if y < len(self._lines) else self.blank()

    def _update_lines(self) -> None:
        geometry = self._geometry
        if not self._is_stale and geometry == self._drawn_geometry:
            return
        self._is_stale, self._drawn_geometry = False, geometry
        width, height = self.inner_width, self.size.height
        self._line_width = width
        try:
            lines = self._draw_or_explain(width, height)[:height] if width and height else []
            self._lines = lines + [self.blank()] * (height - len(lines))
        finally:
            self._line_width = None
        self._draw_frame()

    def _draw_frame(self) -> None:
        self._frame_labels, self._frame_lines = {}, {}
        border_type, _ = self.styles.border_top
        width, height = self.outer_size
        if border_type not in _FRAME_CHARACTERS or min(width, height) < 2:
            return
        try:
            top = place_labels(self.title_label(), self.status_labels(), width)
            bottom = self.place_footer(width)
        except Exception as error:
            label = text_label(f"Internal error: {report_survived(self.app, error)}", "bad")
            top, bottom = place_labels(label, (), width), []
        self._frame_labels = {0: top, height - 1: bottom}
        characters = _FRAME_CHARACTERS[border_type]
        for (y, labels), line_characters in zip(
            self._frame_labels.items(), characters, strict=True
        ):
            pieces = self.styled(frame_line(labels, width, line_characters))
            strip = strip_of(pieces, width, self.plain)
            for line_filter in self.get_line_filters():
                strip = strip.apply_filter(line_filter, self.background_colors[1])
            self._frame_lines[y] = strip

    async def on_mouse_down(self, event: events.MouseDown) -> None:
        """Run the action of a label in the frame that was clicked."""
        for placed in self._frame_labels.get(event.y, ()):
            if placed.label.action and placed.column <= event.x < placed.end:
                await self.run_action(placed.label.action)
                return

    def show_error(self, text: str) -> None:
        """Show an error in place of the content for a while."""
        if not self._recent_error:
            self.set_timer(ERROR_SECONDS, self._clear_error)
        self._recent_error, self._is_stale = text, True
        self.refresh()  # Drawing now could raise the same error again.

    def _clear_error(self) -> None:
        self._recent_error = ""
        self.redraw()

    def _draw_or_explain(self, width: int, height: int) -> list[Strip]:
        """Draw the pane, or its error, so that one failing pane does not end the run."""
        error_text = self._update_error or self._recent_error
        if not error_text:
            try:
                return self.draw(width, height)
            except Exception as error:
                error_text = report_survived(self.app, error)
        style = self.style("bad")
        return [
            self.line([(part, style)])
            for part in wrap(f"Internal error in this pane: {error_text}", width)
        ]

    @property
    def _geometry(self) -> tuple[Size, int, Offset]:
        return self.size, self.scrollbar_size_vertical, self.scroll_offset

    @override
    def watch_has_focus(self, has_focus: bool) -> None:
        super().watch_has_focus(has_focus)
        self._is_stale = True

    @override
    def restyle(self) -> None:
        super().restyle()
        self._is_stale = True

    def on_resize(self, event: events.Resize) -> None:
        """Redraw the frame and the lines for the new size."""
        self.update_border()
        self.refresh()

    # Helpers for subclasses

    @property
    def inner_width(self) -> int:
        """The width of the content in terminal cells, excluding the scrollbar."""
        if self._line_width is not None:
            return self._line_width
        return max(0, self.size.width - self.scrollbar_size_vertical)

    def line(self, pieces: list[Piece]) -> Strip:
        """Return a line of styled pieces, clipped or padded to the pane's width."""
        return strip_of(pieces, self.inner_width, self.plain)

    def styled(self, spans: Iterable[Span]) -> list[Piece]:
        """Convert (text, style name) spans to (text, Style) pieces."""
        return [(text, self.style(name)) for text, name in spans]

    def line_of(self, *spans: Span) -> Strip:
        """Return a line built from (text, style name) spans."""
        return self.line(self.styled(spans))

    def message_lines(self, text: str) -> list[Strip]:
        """Return a message, wrapped to the width of the pane."""
        return [self.line_of((line, "dim")) for line in wrap(text, self.inner_width)]

    def blank(self) -> Strip:
        """Return an empty line."""
        return Strip.blank(self.inner_width, self.plain)

    def scroll_into_view(self, line: int, height: int) -> None:
        """Scroll as little as possible to bring ``line`` into a viewport of ``height`` lines."""
        top = self.scroll_offset.y
        if line < top:
            self.scroll_to(y=line, animate=False)
        elif line >= top + height:
            self.scroll_to(y=line - height + 1, animate=False)

    def set_content_size(self, size: Size) -> None:
        """Set the size of the scrollable content."""
        if size != self.virtual_size:
            # An assignment would lay out the whole screen, but only the scrollbar changes.
            self.set_reactive(Widget.virtual_size, size)
            self._scroll_update(size)

    def set_title(self, title: str) -> None:
        """Set the title in the frame. The text is sanitized."""
        title = safe_text(title)
        if title != self._title:
            self._title = title
            self._redraw_frame()

    def set_subtitle(self, *parts: str) -> None:
        """Set the texts at the bottom of the frame, most important first. They are sanitized."""
        subtitle = tuple(safe_text(part) for part in parts if part)
        if subtitle != self._subtitle:
            self._subtitle = subtitle
            self._redraw_frame()

    def _redraw_frame(self) -> None:
        if self.is_mounted:
            before = self._frame_lines
            self._draw_frame()
            if changed := self._changed_frame_regions(before):
                self.refresh(*changed)

    def _changed_frame_regions(self, before: dict[int, Strip]) -> list[Region]:
        left, top = self.content_offset
        return [
            Region(-left, y - top, line.cell_length, 1)
            for y, line in self._frame_lines.items()
            if line != before.get(y)
        ]


class Pane(LineWidget):
    """A widget that shows one part of the run state.

    The application calls `refresh_data` on every tick. That compares `data_revision`, which must be
    cheap, with its last value, and calls `update_data` only if it has changed.
    """

    COLLECTORS: ClassVar[tuple[str, ...]] = ()
    """The names of the collectors that supply the pane's data. If one of them does not work, the
    pane shows why."""

    def __init__(
        self, state: RunState, *, id: str | None = None, classes: str | None = None
    ) -> None:
        super().__init__(id=id, classes=classes)
        self.state = state
        self.pattern: Pattern | None = None  # the search filter
        self._seen_revision: object = None

    def data_revision(self) -> object:
        """Return a value that changes exactly when there is something new to draw."""
        raise NotImplementedError

    def update_data(self) -> None:
        """Compute what `draw` needs from the run state."""

    def open_selection(self) -> None:
        """Open the item under the cursor. This is called when the user presses Enter."""

    def refresh_data(self) -> None:
        """Update and redraw the pane if its data changed. An error is shown in the pane."""
        try:
            revision = self.data_revision(), tuple(self.state.health(c) for c in self.COLLECTORS)
            if revision == self._seen_revision:
                return
            self._seen_revision, self._update_error = revision, ""
            self.update_data()
            self.update_border()
        except Exception as error:
            self._update_error = report_survived(self.app, error)
        self.redraw()

    def mark_outdated(self) -> None:
        """Make the next `refresh_data` update the pane, even if its revision is the same."""
        self._seen_revision = None

    @override
    def on_mount(self) -> None:
        self.refresh_data()

    @override
    def forget(self) -> None:
        super().forget()
        self.pattern = self._seen_revision = None

    def set_filter(self, pattern: Pattern | None) -> None:
        """Show only what matches a pattern, or everything for None."""
        self.pattern = pattern
        self.redraw()

    def matches_filter(self, text: str) -> bool:
        """Return whether a text passes the current filter."""
        return self.pattern is None or self.pattern.search(text) is not None

    def collector_warning(self) -> str:
        """Return why one of the pane's collectors is unavailable or degraded, or "" if none is."""
        for name in self.COLLECTORS:
            status = self.state.health(name)
            if status.health in (Health.UNAVAILABLE, Health.DEGRADED) and status.reason:
                return safe_text(status.text)
        return ""

    def warning_lines(self) -> list[str]:
        """Return the collector warning wrapped to at most four lines."""
        lines = wrap(self.collector_warning(), max(8, self.inner_width - 2), max_lines=4)
        return [("  " if number else "! ") + text for number, text in enumerate(lines)]
