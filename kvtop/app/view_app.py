"""The screen of ``kvtop view``: the flamegraph over a profile that was read from a file."""

from __future__ import annotations

import platform
from pathlib import Path
from typing import ClassVar

from textual import work

from kvtop.analysis.app_frames import own_stacks
from kvtop.app.base import ScreenApp
from kvtop.app.screens.flamegraph import GraphScreen
from kvtop.formats.model import Profile, Split
from kvtop.profile.frames import Frame
from kvtop.profile.ring import SampleRing
from kvtop.profile.scope import Scope
from kvtop.profile.stacks import add_up
from kvtop.profile.tree import Groups
from kvtop.state.run_state import RunInfo, Store
from kvtop.util.formatting import amount
from kvtop.widgets.dialogs import TextScreen
from kvtop.widgets.keys import KEYS, Key
from kvtop.widgets.samples import function_in, place

_FILE_ACTIONS = ("look_closer", "back", "search", "save", "help", "quit")


class FileScreen(GraphScreen):
    def __init__(self, app: ViewApp, profile: Profile) -> None:
        super().__init__(app)
        self.profile = profile
        self.split = Split.NONE
        self.flamegraph.unit = profile.meta.unit

    def _groups(self) -> Groups:
        groups = self.profile.positive_groups(self.split)
        if self.viewer.scope.everything:
            return groups
        own = own_stacks(self.store.table)
        return {name: own.fold(counts) for name, counts in groups.items()}

    def _caption(self) -> list[str]:
        meta = self.profile.meta
        by = "" if self.split is Split.NONE else f"by {self.profile.name_of(self.split)}"
        everything = "all code" if self.viewer.scope.everything else "the program's functions"
        return [meta.title, meta.event, meta.frequency, meta.window, by, everything]

    def leave(self) -> None:
        """Do nothing: this is the only screen, and q leaves it."""

    def action_group(self) -> None:
        splits = self.profile.splits
        if len(splits) == 1:
            self.notify("There is nothing in this file to group by.", timeout=3)
            return
        self.split = splits[(splits.index(self.split) + 1) % len(splits)]
        self.rebuild()


class ViewApp(ScreenApp):
    KEYS: ClassVar[tuple[Key, ...]] = (
        *(key for key in KEYS if key.action in _FILE_ACTIONS),
        Key("ctrl+c", "quit"),
    )

    def __init__(self, profile: Profile, directory: Path = Path(), theme: str = "auto") -> None:
        super().__init__(theme)
        self.directory = directory
        self.store = _store(profile)
        self.scope = Scope()
        self.label: str | None = None
        self.first = self.file_screen = FileScreen(self, profile)
        self._notes = profile.notes

    def on_mount(self) -> None:
        for note in self._notes:
            self.notify(f"{note[:1].upper()}{note[1:]}.", severity="warning", markup=False)

    def show_function(self, frame: Frame) -> None:
        """Show who calls the function; a file has no samples per line."""
        unit = self.file_screen.profile.meta.unit
        counts = add_up(self.file_screen.shown().groups.values())
        function = function_in(self.store.table, counts, frame)
        total, own = amount(function.total, unit), amount(function.own, unit)
        lines = [f"{total} in it, {own} without what it calls", "", "Called by"]
        for caller in function.callers:
            weight, symbol = amount(caller.weight, unit), caller.frame.symbol
            callers = "".join(f" ← {caller.symbol}" for caller in caller.callers)
            location = place(self.store.sources, caller.frame)
            lines.append(f"{weight:>16}  {symbol}  {location}{callers}")
        self.push_screen(TextScreen("\n".join(lines), frame.symbol))

    @work(exclusive=True)
    async def action_save(self) -> None:
        from kvtop.app.save import tell_saved
        from kvtop.app.saved_files import save_view

        shown, meta = self.file_screen.shown(), self.file_screen.profile.meta
        await tell_saved(self, save_view(self.directory, shown, self.store.table, meta))


def _store(profile: Profile) -> Store:
    """Make an empty store, in which the screens look up frames."""
    info = RunInfo(
        title=profile.meta.title,
        host=platform.node(),
        kernel=platform.release(),
        perf_version="",
        python_frames="off",
        started=0.0,
        wall_offset=0.0,
        has_cluster=False,
        readonly=True,
    )
    return Store(info, SampleRing(profile.table))
