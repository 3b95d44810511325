"""The dialog that changes one setting of the Raft store while it runs."""

from __future__ import annotations

from typing import ClassVar, override

from msgspec import Struct
from msgspec.structs import replace
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.screen import ModalScreen
from textual.widgets import OptionList

from kvtop.widgets.dialogs import DismissesOnce
from kvtop.workload.tuning import AT_ONCE, OFF, ON, WITH_HEARTBEAT, Tuning, value_text


class _Setting(Struct, frozen=True):
    field: str
    steps: dict[str | int, str]
    """The values that the setting cycles through, each with a description."""

    def next_value(self, tuning: Tuning) -> str | int:
        """Return the next value in ``steps``, or the first if the current one is not listed."""
        steps, value = list(self.steps), getattr(tuning, self.field)
        return steps[(steps.index(value) + 1) % len(steps)] if value in steps else steps[0]


_SETTINGS = (
    _Setting("group_commit", {ON: "writes share an fdatasync", OFF: "one write at a time"}),
    _Setting("pipelining", {ON: "send without waiting", OFF: "one AppendEntries at a time"}),
    _Setting("replicate", {AT_ONCE: "as each write comes", WITH_HEARTBEAT: "writes wait"}),
    _Setting("heartbeat", {40: "the default", 100: "fewer messages", 10: "more messages"}),
    _Setting("election_timeout", {250: "the default", 1000: "notice a lost leader later"}),
)


class _ShortList(OptionList):
    """A list that fits on one page. Textual's paging fails in a list that has no room."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("pageup", "first", show=False),
        Binding("pagedown", "last", show=False),
    ]


class TuningScreen(DismissesOnce, ModalScreen[Tuning | None]):
    """A dialog that changes one setting of the store. It returns the new `Tuning`, or None."""

    AUTO_FOCUS = "OptionList"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,q,T", "dismiss", "close", show=False),
        *(Binding(str(i + 1), f"change({i})", show=False) for i in range(len(_SETTINGS))),
    ]
    DEFAULT_CSS = """
    TuningScreen {
        align: center middle;
        & > OptionList, & > OptionList:focus {
            width: 78;
            max-width: 100%;
            height: auto;
            padding: 0 1;
            border: round $primary;
            border-title-style: bold;
            border-subtitle-color: $text-muted;
            background: $surface;
            text-wrap: nowrap;
            text-overflow: ellipsis;
        }
    }
    """

    def __init__(self, tuning: Tuning) -> None:
        super().__init__()
        self._tuning = tuning

    @override
    def compose(self) -> ComposeResult:
        options = _ShortList(*map(self._line, range(len(_SETTINGS))))
        options.border_title = Content("Tune the store (1 and 2 matter under load: + raises it)")
        options.border_subtitle = Content(f"1-{len(_SETTINGS)} or enter change  esc close")
        yield options

    def _line(self, index: int) -> Content:
        setting = _SETTINGS[index]
        now, value = getattr(self._tuning, setting.field), setting.next_value(self._tuning)
        return Content.assemble(
            (f"{index + 1} ", "bold"),
            f"{setting.field.replace('_', ' '):17} ",
            (f"{value_text(now):14}", "bold"),
            f" → {value_text(value)}: {setting.steps[value]}",
        )

    def on_option_list_option_selected(self, event: OptionList.OptionSelected) -> None:
        """Change the setting that was chosen with Enter or a click."""
        self.action_change(event.option_index)

    def action_change(self, index: int) -> None:
        """Move one setting to its next value."""
        setting = _SETTINGS[index]
        self.dismiss(replace(self._tuning, **{setting.field: setting.next_value(self._tuning)}))
