"""Boxes over a screen: questions, a line to type a regex into, and text to read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from textual import events
from textual.app import ComposeResult
from textual.await_complete import AwaitComplete
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical, VerticalScroll
from textual.content import Content
from textual.screen import ModalScreen, Screen
from textual.widgets import Button, Input, Label, Static

from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern, PatternError, smart_case_pattern


# A plain class at run time, because Textual takes the CSS of the first base that is a widget.
class Closing(Screen[Any] if TYPE_CHECKING else object):  # type: ignore[misc]
    """A screen whose ``dismiss`` closes it alone, and once; Textual's closes whatever is on top."""

    def dismiss(self, result: Any = None) -> AwaitComplete:
        return super().dismiss(result) if self.is_active else AwaitComplete()


def compile_pattern(text: str) -> Pattern | None:
    """Compile a search pattern, or return None if it is empty. Raises PatternError."""
    return smart_case_pattern(text) if text else None


class PromptScreen(Closing, ModalScreen[str | None]):
    """Ask for a regex; returns its text, '' to end the filter, or None after escape.

    ``on_change`` hears of every valid state while one types, and of the first one again when
    the prompt is left with escape.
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
    ) -> None:
        super().__init__()
        self._title = title
        self._first = initial
        self._on_change = on_change

    def compose(self) -> ComposeResult:
        with Horizontal():
            yield Label(Content(f"{safe_text(self._title)}: /"))
            yield Input(
                "" if self._first is None else self._first.pattern,
                select_on_focus=True,
                compact=True,
            )
            yield Label("", id="error")

    def on_input_changed(self, event: Input.Changed) -> None:
        event.stop()
        self._try(event.value)

    def _try(self, text: str) -> bool:
        error = self.query_one("#error", Label)
        try:
            pattern = compile_pattern(text)
        except PatternError as problem:
            error.update(Content(safe_text(f"not a regex: {problem}")))
            return False
        error.update(Content(""))
        self._on_change(pattern)
        return True

    def on_input_submitted(self, event: Input.Submitted) -> None:
        event.stop()
        if self._try(event.value):
            self.dismiss(event.value)

    def action_leave(self) -> None:
        self._on_change(self._first)
        self.dismiss(None)


class AskScreen(Closing, ModalScreen[str]):
    """A question with an answer for each key; returns the key, the first one for escape."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape", "leave", "leave", show=False),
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

    def __init__(self, question: str, title: str, answers: Mapping[str, str]) -> None:
        super().__init__()
        self._question = safe_text(question)
        self._head = safe_text(title)
        self._answers = answers

    def compose(self) -> ComposeResult:
        with Vertical() as box:
            box.border_title = Content(self._head)
            yield Label(Content(self._question))
            for index, (key, text) in enumerate(self._answers.items()):
                button = Button(f"{text}  ({key})", id=f"key-{key}", compact=True)
                button.variant = "warning" if index else "default"
                yield button

    def on_key(self, event: events.Key) -> None:
        if event.key in self._answers:
            event.stop()
            self.dismiss(event.key)

    def action_leave(self) -> None:
        self.dismiss(next(iter(self._answers)))

    def on_button_pressed(self, event: Button.Pressed) -> None:
        self.dismiss((event.button.id or "").removeprefix("key-"))


YES_OR_NO = {"n": "No", "y": "Yes"}


class TextScreen(Closing, ModalScreen[None]):
    """Lines to read, which must be safe to show."""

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

    def __init__(self, text: str, title: str) -> None:
        super().__init__()
        self._text = text
        self._head = title

    def compose(self) -> ComposeResult:
        with VerticalScroll() as box:
            box.border_title = Content(self._head)
            box.border_subtitle = Content("esc closes · ↑ ↓ scroll")
            yield Static(Content(self._text))

    def on_mount(self) -> None:
        self.query_one(VerticalScroll).focus()
