"""Base classes of kvtop's applications: themes, help, error handling and the terminal driver."""

from __future__ import annotations

import locale
import os
from codecs import getincrementaldecoder
from collections.abc import Iterator
from pathlib import Path
from select import select
from time import monotonic
from typing import Any, ClassVar, TypeVar

from rich.text import Text
from textual import on
from textual._xterm_parser import XTermParser
from textual.app import App
from textual.binding import Binding, BindingType
from textual.command import CommandPalette, DiscoveryHit, Hit, Hits, Provider
from textual.driver import Driver
from textual.drivers.linux_driver import LinuxDriver
from typing_extensions import override

from kvtop.app.screens.base import Command, ProfileScreen
from kvtop.config.options import THEMES
from kvtop.widgets.toolkit.pane import HasKeys
from kvtop.widgets.toolkit.theme import DARK, LIGHT

Result = TypeVar("Result")
_ESCAPE_SECONDS, _TYPING_SECONDS = 0.1, 1.0


class BaseApp(App[Result]):
    """An application that raises its errors to the caller instead of printing a traceback."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("ctrl+z", "suspend_process", show=False, priority=True),
        Binding("ctrl+l", "redraw", show=False, priority=True),
    ]

    def __init__(self, theme: str) -> None:
        # NO_COLOR counts where no theme was asked for (no-color.org: a user's choice overrides it).
        # It is looked at before the ``App`` is made, which takes it away.
        if theme == "mono" or (theme == "auto" and os.environ.get("NO_COLOR")):
            theme, os.environ["NO_COLOR"] = "mono", "1"
        else:
            os.environ.pop("NO_COLOR", None)  # Textual would obey even an empty one
        # Textual chooses its filter from this argument; a theme alone would be black on black.
        super().__init__(ansi_color=True if theme == "mono" else None)
        self.register_theme(DARK)
        self.register_theme(LIGHT)
        self.theme = THEMES[theme]

    @override
    def get_driver_class(self) -> type[Driver]:
        chosen = super().get_driver_class()
        return _Terminal if chosen is LinuxDriver else chosen

    @override
    def _fatal_error(self) -> None:
        # Textual's own prints a traceback with local variables.
        self._close_messages_no_wait()

    @on(Driver.SignalResume)
    def action_redraw(self) -> None:
        """Draw everything, because another program wrote over the screen."""
        self.refresh(layout=True)

    @override
    async def run_async(self, **options: Any) -> Result | None:
        result = await super().run_async(**options)
        if self._exception is not None:
            raise self._exception
        return result


class ScreenApp(HasKeys, BaseApp[int]):
    """An application with a stack of `ProfileScreen`. Global keys act on the top one."""

    TITLE = "kvtop"
    CSS_PATH = "kvtop.tcss"
    ENABLE_COMMAND_PALETTE = False
    first: ProfileScreen
    saved_paths: list[Path]
    """The files that the user saved. They are listed on exit."""

    @override
    def get_default_screen(self) -> ProfileScreen:
        return self.first

    @property
    def top(self) -> ProfileScreen:
        """The topmost screen that is not a dialog."""
        screens = (s for s in reversed(self.screen_stack) if isinstance(s, ProfileScreen))
        return next(screens, self.first)

    def offers(self, action: str) -> bool:
        """Return whether a key's action leads anywhere now. If not, the key is hidden."""
        return True

    def action_open_selection(self) -> None:
        """Open what is selected on the top screen."""
        self.top.open_selection()

    @override
    async def action_back(self) -> None:
        self.top.back()

    def action_search(self) -> None:
        """Search on the top screen."""
        self.top.search()

    def action_help(self) -> None:
        """Open the searchable list of commands."""
        placeholder = "Search commands; enter runs the selected one"
        self.push_screen(CommandPalette([_Commands], placeholder=placeholder))

    @override
    async def action_quit(self) -> None:
        self.exit(0)


def _line(key: str, text: str) -> Text:
    return Text.assemble((f"{key:>6}", "bold"), f"  {text}", no_wrap=True, overflow="ellipsis")


class _Commands(Provider):
    """Provides the commands of the current screen to the list that ``?`` opens."""

    def _commands(self) -> Iterator[Command]:
        if isinstance(self.screen, ProfileScreen):
            yield from self.screen.commands()

    @override
    async def discover(self) -> Hits:
        for key, text, run in self._commands():
            yield DiscoveryHit(_line(key, text), run, text)

    @override
    async def search(self, query: str) -> Hits:
        matcher = self.matcher(query)
        for key, text, run in self._commands():
            score = 1.0 if query == key else matcher.match(text)
            if score > 0:
                yield Hit(score, _line(key, text), run, text)


class _Terminal(LinuxDriver):
    """Textual's driver with two changes.

    The thread that reads keys sleeps until one comes, while Textual's wakes up ten times a second.

    After ctrl+z, ``fg`` in the shell sends a SIGCONT, and the screen is taken back. The kernel also
    sends one to a process that loses its terminal, at any time: those are ignored. Textual starts
    its thread anew at each, and one that came after the end kept the process alive.
    """

    _has_screen = False
    _lent_screen = False
    """Whether the shell has the screen until ``fg``."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._end = os.eventfd(0)  # can be read once the thread shall end

    @override
    def run_input_thread(self) -> None:
        parser, decode = (
            XTermParser(self._debug),
            getincrementaldecoder(locale.getpreferredencoding())("replace").decode,
        )
        typed_at = 0.0
        while not self.exit_event.is_set():
            # Escape is a key of its own once nothing has followed it for a moment.
            timeout = _ESCAPE_SECONDS if monotonic() - typed_at < _TYPING_SECONDS else None
            if self.fileno in select((self.fileno, self._end), (), (), timeout)[0]:
                data = os.read(self.fileno, 4096)
                if not data:
                    return
                typed_at = monotonic()
                if text := decode(data):
                    for event in parser.feed(text):
                        self.process_message(event)
            for event in parser.tick():
                self.process_message(event)

    @override
    def disable_input(self) -> None:
        os.eventfd_write(self._end, 1)
        super().disable_input()
        os.eventfd_read(self._end)

    @override
    def start_application_mode(self) -> None:
        super().start_application_mode()  # type: ignore[no-untyped-call]
        self._has_screen = True

    @override
    def stop_application_mode(self) -> None:
        self._has_screen = False
        super().stop_application_mode()

    @override
    def suspend_application_mode(self) -> None:
        if self._has_screen:
            super().suspend_application_mode()
            self._lent_screen = True

    @override
    def resume_application_mode(self) -> None:
        if self._has_screen and os.isatty(self.fileno):
            # A SIGSTOP gave no chance to leave the screen.
            self.suspend_application_mode()
            self.send_message(self.SignalResume())
        if self._lent_screen:
            self._lent_screen = False
            super().resume_application_mode()
