"""The table of keys that work on every screen, of which help, README and man page are made.

Screens and panes add keys in their own ``KEYS``. Most of those have no letter: ``?`` lists them.
A letter has one meaning everywhere.
"""

from __future__ import annotations

from kvtop.util.immutable import immutable

_SHOWN = {
    "up": "↑", "down": "↓", "left": "←", "right": "→", "pageup": "pgup", "pagedown": "pgdn",
    "escape": "esc", "question_mark": "?", "slash": "/",
    "left_square_bracket": "[", "right_square_bracket": "]",
    "less_than_sign": "<", "greater_than_sign": ">",
}  # fmt: skip


@immutable
class Key:
    """A key and the action that it runs, or several: "up down" runs "cursor(-1) cursor(1)"."""

    key: str
    """Textual's name; commas between keys that do the same; '' where only ``?`` has the action."""
    action: str
    text: str = ""
    """What ``?`` and the documents say; they leave keys without a text out."""
    footer: str = ""
    """The word at the bottom of the screen."""
    rank: int = 0
    """Where the footer is too narrow, the highest ranks are dropped first."""
    shown: str = ""
    """What users read in place of the key's name."""

    @property
    def label(self) -> str:
        """The key as a person reads it; other keys that do the same are left out."""
        names = [keys.partition(",")[0] for keys in self.key.split()]
        return self.shown or " ".join(_SHOWN.get(name, name) for name in names)

    @property
    def actions(self) -> list[tuple[str, str]]:
        """Each key (or several with commas between) with its action."""
        if not self.key:
            return [("", self.action)]
        return list(zip(self.key.split(), self.action.split(), strict=True))


KEYS = (
    Key("enter", "look_closer", "look closer: the lines of a function, a box, a request", "closer"),
    Key("escape", "back", "one step back", "back"),
    Key("f", "open('flamegraph')", "flamegraph: which functions use the CPU", "flamegraph", rank=1),
    Key("w,o", "open('waits')", "waits: where threads wait, as a flamegraph", "waits", rank=1),
    Key("t,T", "open('time')", "time: what happened when; choose a moment", "time", rank=1),
    Key("r,W", "open('requests')", "slow requests: what they waited for", "requests", rank=1),
    Key("slash", "search", "search by name (a regex)", "search", rank=2),
    Key("tab", "focus_next", "next part of the screen", "next part", rank=3),
    Key("space", "pause", "pause: everything stands still", "pause", rank=3),
    Key("s", "save", "Save the flamegraph as SVG", "save SVG"),
    Key("question_mark", "help", "help: everything that can be done here", "more"),
    Key("q", "quit", "quit", "quit"),
)
MORE = (
    Key("left_square_bracket right_square_bracket", "window(-1) window(1)",
        "shorter or longer time", "time span", rank=4),
    Key("shift+tab", "focus_previous"),
    Key("ctrl+c", "quit_at_once"),
    Key("R", "call('save.toggle_recording')",
        "start or stop a recording (includes the last 10 minutes)"),
    Key("S", "call('save.save_all')", "save perf.data, perf.unfold, perf.folded and perf.svg"),
    Key("", "call('save.save_screenshot')", "Save a screenshot of the terminal as SVG"),
    Key("", "show_quality", "profile quality: what is missing, why, how to fix it"),
    Key("", "tool('syscalls')", "system calls: number, errors, time"),
    Key("", "tool('locks')", "locks: who waits for which"),
    Key("", "tool('run_queue')", "run queue: how long threads wait for a CPU"),
    Key("", "tool('block_io')", "disks: requests and how long they take"),
    Key("", "tool('memory')", "memory: loads and stores that take long"),
    Key("", "call('task_list.show_tasks')", "tasks of asyncio, goroutines: where each waits"),
    Key("", "keep_waits", "record waits all the time, or only while they are shown"),
    Key("", "change_theme", "colours: choose a theme"),
    Key("", "next_event", "show the next sampled event (--event a,b)"),
)  # fmt: skip
"""Keys of all screens that are needed less often."""
NEXT = "previous and next: what was found, the busiest line"
