"""Dialogs: a question, a search prompt and a page of text."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, override

from rich.console import Group
from rich.text import Text
from textual import events
from textual.app import ComposeResult
from textual.await_complete import AwaitComplete
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical, VerticalScroll
from textual.content import Content
from textual.screen import ModalScreen, Screen
from textual.widgets import Button, Input, Label, Static

from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern, PatternError, UserPattern, smart_case_pattern


# A plain class at run time, because Textual takes the CSS of the first base that is a widget.
class DismissesOnce(Screen[Any] if TYPE_CHECKING else object):  # type: ignore[misc]
    """A mixin for screens whose ``dismiss`` must not close another screen."""

    def dismiss(self, result: Any = None) -> AwaitComplete:
        """Close this screen only if it is on top.

        Textual would close whichever screen is on top.
        """
        return super().dismiss(result) if self.is_active else AwaitComplete()


def compile_pattern(text: str, names: Iterable[str] = ()) -> Pattern | None:
    """Compile a search pattern, or return None if it is empty. Raises PatternError.

    Text that occurs in one of the ``names`` is matched literally. As a regular expression,
    ``operator[]`` would be invalid, and ``[libc]`` would match almost every name.
    """
    if not text:
        return None
    ignore_case = text == text.lower()
    part = text.strip("…") or text  # It may have been copied from a shortened label.
    if any(part in (name.lower() if ignore_case else name) for name in names):
        return UserPattern(part, ignore_case, is_literal=True)
    return smart_case_pattern(text)


class PromptScreen(DismissesOnce, ModalScreen[str | None]):
    """A prompt for a search pattern. It returns None if the user cancels.

    Text that occurs in one of ``names`` is matched literally, and other text as a regular
    expression. ``on_change`` is called with every valid pattern during typing, and with the initial
    pattern on cancelling.
    """

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "leave", "leave", show=False)]
    DEFAULT_CSS = """
    PromptScreen {
        align: left bottom;
        background: transparent;
        & > Horizontal {
            height: 1;
            background: $panel;
            & > Label { padding: 0 1; text-style: bold; }
            & > #error { color: $text-error; text-style: none; }
            & > Input { width: 1fr; background: $panel; }
        }
    }
    """

    def __init__(
        self,
        title: str,
        initial: Pattern | None,
        on_change: Callable[[Pattern | None], None],
        names: Collection[str] = (),
    ) -> None:
        super().__init__()
        self._names = names
        self._title = title
        self._initial = initial
        self._on_change = on_change

    @override
    def compose(self) -> ComposeResult:
        with Horizontal():
            yield Label(Content(f"{safe_text(self._title)}: /"))
            yield Input(
                "" if self._initial is None else self._initial.pattern,
                select_on_focus=True,
                compact=True,
            )
            yield Label("", id="error")

    def on_input_changed(self, event: Input.Changed) -> None:
        """Apply the pattern as it is typed."""
        event.stop()
        self._apply(event.value)

    def _apply(self, text: str) -> bool:
        error = self.query_one("#error", Label)
        try:
            pattern = compile_pattern(text, self._names)
        except PatternError as problem:
            error.update(Content(safe_text(f"Invalid pattern: {problem}")))
            return False
        error.update(Content(""))
        self._on_change(pattern)
        return True

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Close the prompt if the pattern is valid."""
        event.stop()
        if self._apply(event.value):
            self.dismiss(event.value)

    def action_leave(self) -> None:
        """Cancel, and restore the initial pattern."""
        self._on_change(self._initial)
        self.dismiss(None)


class AskScreen(DismissesOnce, ModalScreen[bool]):
    """Asks a question, and returns whether the answer is yes. Enter and escape say no."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("left,up", "app.focus_previous", "other", show=False),
        Binding("right,down", "app.focus_next", "other", show=False),
    ]
    DEFAULT_CSS = """
    AskScreen {
        align: center middle;
        & > Vertical {
            width: auto;
            max-width: 90%;
            height: auto;
            padding: 1 2;
            border: round $warning;
            border-title-style: bold;
            background: $surface;
            & > Label { width: auto; max-width: 100%; margin-bottom: 1; }
            & > Button { min-width: 0; }
        }
    }
    """

    def __init__(self, question: str, title: str, yes_keys: Sequence[str] = ("y",)) -> None:
        super().__init__()
        self._question = safe_text(question)
        self._box_title = safe_text(title)
        self._yes_keys = yes_keys

    @override
    def compose(self) -> ComposeResult:
        with Vertical() as box:
            box.border_title = Content(self._box_title)
            yield Label(Content(self._question))
            yield Button("No  (n)", compact=True)
            yield Button(f"Yes  ({' or '.join(self._yes_keys)})", "warning", id="yes", compact=True)

    def on_key(self, event: events.Key) -> None:
        """Close the dialog if the key means yes or no."""
        if event.key in ("n", "escape", *self._yes_keys):
            event.stop()
            self.dismiss(event.key in self._yes_keys)

    def on_button_pressed(self, event: Button.Pressed) -> None:
        """Close the dialog with the pressed button's answer."""
        self.dismiss(event.button.id == "yes")


class TextScreen(DismissesOnce, ModalScreen[None]):
    """Shows scrollable text. The caller must have sanitized it."""

    AUTO_FOCUS = "VerticalScroll"  # so that the arrow keys scroll it
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,q,question_mark,enter,space", "dismiss", "close", show=False)
    ]
    DEFAULT_CSS = """
    TextScreen {
        align: center middle;
        & > VerticalScroll {
            width: 90%;
            height: auto;
            max-height: 95%;
            padding: 0 2;
            border: round $primary;
            border-title-style: bold;
            border-subtitle-color: $text-muted;
            background: $surface;
            & > Static { width: 100%; height: auto; }
        }
    }
    """

    def __init__(self, text: str, title: str, *, cuts_rows: bool = False) -> None:
        """Create the screen. ``cuts_rows`` truncates long indented lines instead of wrapping."""
        super().__init__()
        self._text = text
        self._cuts_rows = cuts_rows
        self._box_title = title

    @override
    def compose(self) -> ComposeResult:
        with VerticalScroll() as box:
            box.border_title = Content(self._box_title)
            box.border_subtitle = Content("esc close  ↑↓ scroll")
            yield Static(Group(*map(self._line, self._text.split("\n"))))

    def _line(self, line: str) -> Text:
        if self._cuts_rows and line.startswith(" "):
            return Text(line, no_wrap=True, overflow="ellipsis")
        return Text(line)
