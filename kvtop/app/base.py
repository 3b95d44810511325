"""Base classes of kvtop's applications: themes, help and error handling."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from traceback import walk_tb
from typing import Any, ClassVar, override

from rich.console import Console
from rich.text import Text
from textual import constants, events, on
from textual._context import active_message_pump
from textual.app import App, ComposeResult
from textual.await_complete import AwaitComplete
from textual.binding import Binding, BindingType
from textual.command import Command as PaletteRow
from textual.command import CommandList, CommandPalette, DiscoveryHit, Hit, Hits, Provider
from textual.dom import NoScreen
from textual.driver import Driver
from textual.drivers.linux_driver import LinuxDriver
from textual.errors import NoWidget
from textual.theme import ThemeProvider
from textual.worker import WorkerFailed

from kvtop.app.screens.base import Command, ProfileScreen
from kvtop.app.terminal_driver import TerminalDriver
from kvtop.config.options import THEMES
from kvtop.widgets.dialogs import DismissesOnce
from kvtop.widgets.keys import Key, Task
from kvtop.widgets.toolkit.errors import SurvivesErrors, report_survived
from kvtop.widgets.toolkit.pane import ERROR_SECONDS, HasKeys, LineWidget
from kvtop.widgets.toolkit.theme import DARK, LIGHT


class BaseApp[Result](App[Result]):
    """An application that raises its errors to the caller instead of printing a traceback."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("ctrl+l", "redraw", show=False, priority=True),
    ]

    def __init__(self, theme: str) -> None:
        # NO_COLOR applies only if the user chose no theme (see no-color.org). It has to be read
        # before `App.__init__`, which removes it from the environment.
        if theme == "mono" or (theme == "auto" and os.environ.get("NO_COLOR")):
            theme, os.environ["NO_COLOR"] = "mono", "1"
        else:
            os.environ.pop("NO_COLOR", None)  # Textual would honor even an empty value.
        if theme == "auto" and _has_only_16_colors():
            theme = "ansi"
        # Textual picks its color filter from ansi_color. Without it, mono is black on black.
        super().__init__(ansi_color=True if theme == "mono" else None)
        self.register_theme(DARK)
        self.register_theme(LIGHT)
        self.theme = THEMES[theme]

    @override
    def get_driver_class(self) -> type[Driver]:
        driver = super().get_driver_class()
        return TerminalDriver if driver is LinuxDriver else driver

    @override
    def _fatal_error(self) -> None:
        # Textual's implementation prints a traceback with local variables.
        self._close_messages_no_wait()

    @on(Driver.SignalResume)
    def action_redraw(self) -> None:
        """Redraw everything, for example after another program wrote to the terminal."""
        self.refresh(layout=True)

    @override
    async def run_async(self, **options: Any) -> Result | None:
        result = await super().run_async(**options)
        if self._exception is not None:
            raise self._exception
        return result


def _has_only_16_colors() -> bool:
    """Return whether Textual would round each color to one of 16, which makes many look alike."""
    if constants.COLOR_SYSTEM != "auto":
        return constants.COLOR_SYSTEM == "standard"
    return Console(file=sys.__stderr__).color_system == "standard"


class ScreenApp(SurvivesErrors, HasKeys, BaseApp[int]):
    """An application with a stack of `ProfileScreen`. Global keys act on the top one."""

    TITLE = "kvtop"
    CSS_PATH = "kvtop.tcss"
    ENABLE_COMMAND_PALETTE = False
    ALLOW_SELECT = False
    """Disables text selection. Textual's selection fails on a widget that is being removed, and its
    copy key quits kvtop."""
    first: ProfileScreen
    saved_paths: list[Path]
    """The files that the user saved. They are listed on exit."""

    @override
    def get_default_screen(self) -> ProfileScreen:
        return self.first

    @property
    def top(self) -> ProfileScreen:
        """The topmost screen that is not a dialog."""
        screens = (
            screen for screen in reversed(self.screen_stack) if isinstance(screen, ProfileScreen)
        )
        return next(screens, self.first)

    @override
    async def on_event(self, event: events.Event) -> None:
        """Dispatch an event, but drop input and callbacks once the application is exiting.

        Such events could open a new screen, which would stay empty during the exit.
        """
        if self._exit and isinstance(event, events.InputEvent | events.Callback):
            return
        try:
            await super().on_event(event)
        except NoScreen:
            # Until the next layout, Textual may still route mouse events to a removed notification.
            if not isinstance(event, events.MouseEvent):
                raise

    @override
    def notify(self, message: str, **options: Any) -> None:
        """Show a toast. It replaces one with the same text, so that a repeated key stacks none."""
        for toast in [toast for toast in self._notifications if toast.message == message]:
            self._unnotify(toast, refresh=False)
        super().notify(message, **options)

    @override
    def _handle_exception(self, error: Exception) -> None:
        """Show an error from a key, message, timer or worker, instead of exiting like Textual."""
        if isinstance(error, WorkerFailed) and isinstance(error.error, Exception):
            error = error.error
        pane = _pane_that_raised(error)
        has_nothing_to_show = pane is None and not self._dom_ready
        if has_nothing_to_show or isinstance(error, MemoryError):
            super()._handle_exception(error)
            return
        text = report_survived(self, error)
        if pane is not None and pane.is_attached and pane.size.height > 1:
            pane.show_error(text)
        elif all(toast.message != text for toast in self._notifications):
            self.notify(
                text, title="Internal error", severity="error", timeout=ERROR_SECONDS, markup=False
            )
        self._close_failed_dialog()

    def _close_failed_dialog(self) -> None:
        """Close a dialog whose handler raised an error, because it no longer accepts keys."""
        if not self.screen_stack or self.screen is self.top:
            return
        if active_message_pump.get(None) in self.screen.walk_children(with_self=True):
            self.pop_screen()

    @override
    def pop_screen(self) -> AwaitComplete:
        closed, popped = self.screen, super().pop_screen()
        if isinstance(closed, ProfileScreen) and self.is_screen_installed(closed):
            closed.forget()
        return popped

    def offers(self, action: str) -> bool:
        """Return whether a key's action is currently available. If not, the key is hidden."""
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

    def action_copy_location(self) -> None:
        """Copy the source location of what is selected on the top screen."""
        self.top.copy_location()

    def action_help(self) -> None:
        """Open the searchable list of commands."""
        placeholder = "Search commands; enter runs the selected one"
        self.push_screen(_Palette([_CommandProvider], placeholder=placeholder))

    @override
    def search_themes(self) -> None:
        self.push_screen(_Palette([ThemeProvider], placeholder="Search themes"))

    @override
    async def action_quit(self) -> None:
        self.exit(0)


def _pane_that_raised(error: Exception) -> LineWidget | None:
    """Return the innermost pane that has a method in the traceback, or None.

    Textual does not say which widget failed, because it runs all key actions and workers on behalf
    of the application.
    """
    selves = (frame.f_locals.get("self") for frame, _ in walk_tb(error.__traceback__))
    panes = [each for each in selves if isinstance(each, LineWidget)]
    return panes[-1] if panes else None


class _Heading(DiscoveryHit):
    """A row of the list that names a group of commands, and cannot be selected."""


class _CommandList(CommandList):
    @override
    async def _on_click(self, event: events.Click) -> None:
        """Ignore a click on a row that is still painted, but that a new search has removed."""
        if event.style.meta.get("option", 0) >= self.option_count:
            # The palette would treat it as a click outside the list.
            event.prevent_default().stop()


class _Palette(DismissesOnce, CommandPalette):
    """Textual's command palette, hardened against fast key presses and small terminals."""

    @override
    def compose(self) -> ComposeResult:
        for widget in super().compose():
            yield _CommandList() if isinstance(widget, CommandList) else widget

    @override
    def _on_mount(self, event: events.Mount) -> None:
        # Skip mounting if the palette has already been closed, or has no list because the
        # application is exiting.
        if self not in self.app.screen_stack or not self.query(CommandList):
            event.prevent_default()

    @override
    def _on_click(self, event: events.Click) -> None:  # type: ignore[override]
        """Ignore a click on a place that is gone, because the terminal has shrunk since."""
        try:
            self.get_widget_at(event.screen_x, event.screen_y)
        except NoWidget:
            event.prevent_default()

    @override
    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """Disable navigation while the list has no visible area, because paging would fail."""
        if action != "command_list":
            return True
        return any(options.scrollable_content_region for options in self.query(CommandList))

    @override
    def _start_busy_countdown(self) -> None:
        """Show no busy indicator. Textual fails to hide it if the palette has just been closed."""

    @override
    def _refresh_command_list(
        self, command_list: CommandList, commands: list[PaletteRow], clear_current: bool
    ) -> None:
        for row in commands:
            row.disabled = isinstance(row.hit, _Heading)
        super()._refresh_command_list(command_list, commands, clear_current)
        command_list.action_first()

    @override
    async def _message_loop_exit(self) -> None:
        self.workers.cancel_node(
            self
        )  # Cancel the search first, because Textual removes the list that the search is filling.
        await super()._message_loop_exit()


def _palette_row(key: Key) -> Text:
    label = f"{key.label:>6}", "bold"
    return Text.assemble(label, f"  {key.text}", no_wrap=True, overflow="ellipsis")


class _CommandProvider(Provider):
    def _commands(self) -> Iterator[Command]:
        if isinstance(self.screen, ProfileScreen):
            yield from self.screen.commands()

    @override
    async def discover(self) -> Hits:
        commands = list(self._commands())
        for task in Task:
            of_task = [(key, run) for key, run in commands if key.task is task]
            if of_task:
                yield _Heading(Text(task.value), lambda: None)
            for key, run in of_task:
                yield DiscoveryHit(_palette_row(key), run, key.text)

    @override
    async def search(self, query: str) -> Hits:
        matcher = self.matcher(query)
        for key, run in self._commands():
            score = 1.0 if query == key.label else matcher.match(key.text)
            if score > 0:
                yield Hit(score, _palette_row(key), run, key.text)
