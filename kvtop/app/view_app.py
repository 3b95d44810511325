"""The application of ``kvtop FILE``: the flamegraph of a profile that was read from a file."""

from __future__ import annotations

import platform
from pathlib import Path
from typing import ClassVar, override

from textual import work

from kvtop.analysis.functions.details import function_in, self_stacks
from kvtop.app.base import ScreenApp
from kvtop.app.screens.flamegraph_base import GraphScreen
from kvtop.formats.model import RecordedProfile
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.model import Profile, Split
from kvtop.model.profile.modules import display_name
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.scope import Scope
from kvtop.model.profile.stacks import merge_counts
from kvtop.model.state.run_state import RunInfo, RunState
from kvtop.util.formatting import amount, as_sentence
from kvtop.widgets.dialogs import TextScreen
from kvtop.widgets.keys import KEYS, SECONDARY_KEYS, Key
from kvtop.widgets.samples import location
lazy from kvtop.app.save import report_saved
lazy from kvtop.app.saved_files import save_view

_FILE_ACTIONS = (
    "open_selection",
    "back",
    "search",
    "focus_next",
    "save",
    "copy_location",
    "help",
    "quit",
)
_CALLERS_WITHOUT_RUNTIME = "Callers (runtime frames are hidden; go back and press a to show them)"
_REPLAY_HINT = "For this recording's waits and diagnosis, run kvtop FILE without filters."


class FileScreen(GraphScreen):
    """The flamegraph of a profile that does not change."""

    def __init__(self, app: ViewApp, profile: Profile) -> None:
        super().__init__(app)
        self.profile = profile
        self.split = Split.NONE
        self.flamegraph.unit = profile.meta.unit
        self._splits = profile.splits

    @override
    def rebuild(self) -> None:
        meta = self.profile.meta
        grouping = "" if self.split is Split.NONE else f"by {self.profile.name_of(self.split)}"
        caption = [meta.title, meta.event, meta.frequency, meta.window, grouping]
        self.show_groups(self.flamegraph, self.profile.positive_groups(self.split), caption)
        self.arrange_panes()

    @override
    def leave(self) -> None:
        """Do nothing: this is the only screen, and q quits."""

    @override
    def open_label(self, function: Frame) -> str:
        return "callers"

    @override
    def footer_overrides(self) -> dict[str, str]:
        words = {"esc": ""} | super().footer_overrides()
        if len(self._splits) == 1:
            words["g"] = ""
        return words

    def action_group(self) -> None:
        """Switch to the next way of grouping that the file supports."""
        if len(self._splits) == 1:
            self.notify("This file has no processes or threads to group by.", timeout=3)
            return
        self.split = self._splits[(self._splits.index(self.split) + 1) % len(self._splits)]
        self.rebuild()


class ViewApp(ScreenApp):
    """The application that shows one profile from a file. The s key saves to ``directory``."""

    KEYS: ClassVar[tuple[Key, ...]] = (
        *(key for key in (*KEYS, *SECONDARY_KEYS) if key.action in _FILE_ACTIONS),
        Key("shift+tab", "focus_previous"),
        Key("ctrl+c", "quit"),
        Key("w", "mention_replay"),
    )

    def __init__(self, profile: Profile, directory: Path = Path(), theme: str = "auto") -> None:
        super().__init__(theme)
        self.directory = directory
        self.saved_paths = []
        self.state = _empty_state(profile)
        self.scope = Scope()
        self.label: str | None = None
        self.first = self.file_screen = FileScreen(self, profile)
        self._notes = profile.notes

    def on_mount(self) -> None:
        """Show the warnings from reading the file, and for a recording, how to replay it."""
        for note in self._notes:
            self.notify(as_sentence(note), severity="warning", markup=False)
        self.action_mention_replay()

    def action_mention_replay(self) -> None:
        """Tell the user how to see the waits and the diagnosis, if the file is a recording."""
        if isinstance(self.file_screen.profile, RecordedProfile):
            self.notify(_REPLAY_HINT, markup=False)

    def show_function(self, frame: Frame, line: int = 0) -> None:
        """Show the call paths to a function. A profile file contains no source code."""
        unit = self.file_screen.profile.meta.unit
        counts = merge_counts(self.file_screen.shown().groups.values())
        function = function_in(self.state.table, counts, frame, self.scope.all_frames)
        own = self_stacks(
            self.state.table, self.file_screen.raw_counts, frame, self.scope.all_frames
        )
        total, self_weight = amount(function.total, unit), amount(sum(own.values()), unit)
        title = "Callers" if self.scope.all_frames else _CALLERS_WITHOUT_RUNTIME
        lines = [f"total {total}, self {self_weight}", "", title]
        for caller in function.callers:
            weight, symbol = amount(caller.weight, unit), display_name(caller.frame)
            path = "".join(f" ← {display_name(outer)}" for outer in caller.callers)
            lines.append(f"{weight:>16}  {symbol}  {location(self, caller.frame)}{path}")
        self.push_screen(TextScreen("\n".join(lines), display_name(frame)))

    @work(exclusive=True)
    async def action_save(self) -> None:
        """Save the flamegraph as SVG."""
        shown, meta = self.file_screen.shown(), self.file_screen.profile.meta
        await report_saved(self, save_view(self.directory, shown, self.state.table, meta))


def _empty_state(profile: Profile) -> RunState:
    """Create a run state without samples, which the widgets need for looking up frames."""
    info = RunInfo(
        title=profile.meta.title,
        host=platform.node(),
        kernel=platform.release(),
        perf_version="",
        started=0.0,
        wall_offset=0.0,
    )
    return RunState(info, SampleRing(profile.table))
