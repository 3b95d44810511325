"""The base of every pane: a bordered widget that draws itself line by line.

A subclass makes its lines in ``draw``. They are kept until ``redraw`` has them made again, and only
those that differ then reach the terminal. A `Pane` calls ``redraw`` by itself when its part of the
store has changed.
"""

from __future__ import annotations

from typing import Any, ClassVar

from textual import events
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.geometry import Offset, Region, Size
from textual.strip import Strip
from textual.widget import Widget

from kvtop.config.crash_log import report_defect
from kvtop.events import Health
from kvtop.state.run_state import Store
from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern
from kvtop.widgets.keys import Key
from kvtop.widgets.toolkit.line import Piece, strip_of, width_of, wrap
from kvtop.widgets.toolkit.theme import StyledWidget


class Keyed:
    """A widget, screen or application whose table ``KEYS`` becomes Textual's bindings."""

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


class LineWidget(Keyed, StyledWidget, can_focus=True):
    """A widget that draws itself in ``draw``, which runs again only where lines may differ: after
    ``redraw``, or when size, scroll position, focus or theme changed."""

    NAME: ClassVar[str] = ""

    def __init__(self, *, id: str | None = None, classes: str | None = None) -> None:
        super().__init__(id=id, classes=classes)
        self.border_title = Content(self.NAME)
        self._title = self.NAME
        self._subtitle = ""
        self._lines: list[Strip] = []
        """What was drawn last."""
        self._is_stale = True
        """Whether `_lines` have to be drawn anew even if the geometry is the same."""
        self._drawn_geometry: object = None
        self._line_width: int | None = None
        """`inner_width` while lines are drawn: Textual computes it at each request."""
        self._defect = ""
        """The error of the last update of the data, '' where there was none."""

    # What subclasses write

    def draw(self, width: int, height: int) -> list[Strip]:
        """The visible lines, top to bottom; missing ones at the end are blank."""
        raise NotImplementedError

    def update_border(self) -> None:
        """Put the state into the border's subtitle; called when data or size moved."""

    def offers(self, action: str) -> bool:
        """Return whether one of the widget's keys would do anything now."""
        return True

    # Drawing

    def redraw(self) -> None:
        """Draw anew, and have Textual fetch the lines that differ."""
        self._is_stale = True
        is_in_place = self._lines and self._geometry == self._drawn_geometry
        if not is_in_place or not self.is_mounted or not self.is_on_screen:
            self.refresh()  # Textual fetches all lines, once they are seen.
            return
        before = self._lines
        self._update_lines()
        changed = [y for y, line in enumerate(self._lines) if line != before[y]]
        if changed:
            self.refresh(*(Region(0, y, self.inner_width, 1) for y in changed))

    def render_lines(self, crop: Region) -> list[Strip]:
        """Textual calls this to fetch lines; it then calls `render_line` for each."""
        self._update_lines()
        return super().render_lines(crop)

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

    def _draw_or_explain(self, width: int, height: int) -> list[Strip]:
        """Draw the pane; one with a defect says so, and all others go on."""
        defect = self._defect
        if not defect:
            try:
                return self.draw(width, height)
            except Exception as error:
                defect = report_defect(error)
        style = self.style("bad")
        return [
            self.line([(part, style)]) for part in wrap(f"This pane has a defect: {defect}", width)
        ]

    @property
    def _geometry(self) -> tuple[Size, int, Offset]:
        """Where lines stand depends on this."""
        return self.size, self.scrollbar_size_vertical, self.scroll_offset

    def watch_has_focus(self, has_focus: bool) -> None:
        super().watch_has_focus(has_focus)
        self._is_stale = True

    def restyle(self) -> None:
        super().restyle()
        self._is_stale = True

    def on_resize(self, event: events.Resize) -> None:
        self.update_border()
        self.refresh()

    # Helpers for subclasses

    @property
    def inner_width(self) -> int:
        """The cells of a line, without the scrollbar."""
        if self._line_width is not None:
            return self._line_width
        return max(0, self.size.width - self.scrollbar_size_vertical)

    def line(self, pieces: list[Piece]) -> Strip:
        return strip_of(pieces, self.inner_width, self.plain)

    def blank(self) -> Strip:
        return Strip.blank(self.inner_width, self.plain)

    def scroll_into_view(self, line: int, height: int) -> None:
        """Scroll no further than needed for a line to be among the ``height`` that are seen."""
        top = self.scroll_offset.y
        if line < top:
            self.scroll_to(y=line, animate=False)
        elif line >= top + height:
            self.scroll_to(y=line - height + 1, animate=False)

    def set_content_size(self, size: Size) -> None:
        if size != self.virtual_size:
            # An assignment would lay out the whole screen, but only the scrollbar changes.
            self.set_reactive(Widget.virtual_size, size)
            self._scroll_update(size)

    def set_title(self, title: str) -> None:
        """Set the title in the frame. The text is sanitized."""
        title = safe_text(title)
        if title != self._title:
            self._title = title
            self.border_title = Content(title)

    def set_subtitle(self, *parts: str) -> None:
        """Set the border's subtitle to safe text, without the last parts where it is narrow."""
        kept = [safe_text(part) for part in parts if part]
        width = self.size.width - 4
        while len(kept) > 1 and width_of(" · ".join(kept)) > width:
            kept.pop()
        text = " · ".join(kept)
        if text != self._subtitle:
            self._subtitle = text
            # An assignment would draw the whole widget again.
            self._border_subtitle = Content(text)
            self.refresh(Region(-1, self.size.height, self.outer_size.width, 1))


class Pane(LineWidget):
    """A widget over one part of the store.

    The application calls ``refresh_data`` at every tick. Only if ``data_revision``, which must be
    cheap, differs from the last time, ``update_data`` derives what ``draw`` needs.
    """

    COLLECTORS: ClassVar[tuple[str, ...]] = ()
    """Collectors that the pane needs; where one does not work, the pane shows why."""

    def __init__(self, store: Store, *, id: str | None = None, classes: str | None = None) -> None:
        super().__init__(id=id, classes=classes)
        self.store = store
        self.pattern: Pattern | None = None  # the filter
        self._seen_revision: object = None

    def data_revision(self) -> object:
        """A value that differs from the last one exactly when there is something new to draw."""
        raise NotImplementedError

    def update_data(self) -> None:
        """Derive what ``draw`` needs from the store."""

    def look_closer(self) -> None:
        """Look closer at what is under the cursor."""

    def refresh_data(self) -> None:
        try:
            revision = self.data_revision(), tuple(self.store.health(c) for c in self.COLLECTORS)
            if revision == self._seen_revision:
                return
            self._seen_revision, self._defect = revision, ""
            self.update_data()
            self.update_border()
        except Exception as error:
            self._defect = report_defect(error)
        self.redraw()

    def on_mount(self) -> None:
        self.refresh_data()

    def set_filter(self, pattern: Pattern | None) -> None:
        self.pattern = pattern
        self.redraw()

    def matches_filter(self, text: str) -> bool:
        return self.pattern is None or self.pattern.search(text) is not None

    def complaint(self) -> str:
        """The sentence of the first collector that does not work fully, or ''."""
        for name in self.COLLECTORS:
            status = self.store.health(name)
            if status.health in (Health.UNAVAILABLE, Health.DEGRADED) and status.reason:
                return safe_text(status.reason)
        return ""

    def complaint_lines(self) -> list[str]:
        """The complaint as up to four lines, the first of which begins with "!"."""
        lines = wrap(self.complaint(), max(8, self.inner_width - 2), max_lines=4)
        return [("  " if number else "! ") + text for number, text in enumerate(lines)]
