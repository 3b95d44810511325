"""The screen over a recording: the same one, with keys that move through time."""

from __future__ import annotations

import time
from typing import ClassVar

from kvtop.app.app import KvtopApp
from kvtop.events.trace import TraceView
from kvtop.session.base import Session
from kvtop.session.replay import ReplaySession
from kvtop.widgets.keys import Key

FRAME_SECONDS = 0.1
_MAX_SECONDS_OF_FRAME = 1.0
REPLAY_KEYS = (
    Key(
        "comma full_stop",
        "skip(-5) skip(5)",
        "Skip 5 seconds back or forward",
        "skip 5 s",
        rank=1,
        shown=", .",
    ),
    Key("", "skip(-60)", "Skip a minute back"),
    Key("", "skip(60)", "Skip a minute forward"),
    Key("", "speed(0)", "Play slower"),
    Key("", "speed(1)", "Play faster"),
    Key("", "edge(0)", "Go to the start"),
    Key("", "edge(1)", "Go to the end"),
)
_LIVE_ACTIONS = {"save.toggle_recording", "task_list.show_tasks",
    "keep_waits", "wakers", "again"}  # fmt: skip


class ReplayApp(KvtopApp):
    KEYS: ClassVar[tuple[Key, ...]] = (*REPLAY_KEYS, *KvtopApp.KEYS)

    def __init__(self, session: Session) -> None:
        assert isinstance(session, ReplaySession)
        super().__init__(session)
        self.replay = session
        self._advanced_at = 0.0

    def offers(self, action: str) -> bool:
        # "tool('locks')" has the name tool and the argument locks.
        name, _, argument = action.rstrip("')").partition("('")
        if name == "tool":
            return self.replay.player.first_use_of(TraceView(argument)) is not None
        if argument == "waits":
            return self.replay.player.wait_span is not None
        return _LIVE_ACTIONS.isdisjoint((name, argument)) and super().offers(action)

    def on_mount(self) -> None:
        self._advanced_at = time.monotonic()
        self.set_interval(FRAME_SECONDS, self._play)
        if cut := self.replay.player.recording.warning:
            self.notify(cut, severity="warning", timeout=8, markup=False)

    def _play(self) -> None:
        now = time.monotonic()
        # After a delay the replay goes on from where it was, without a leap.
        passed, self._advanced_at = min(now - self._advanced_at, _MAX_SECONDS_OF_FRAME), now
        if self.replay.playing:
            self.replay.advance(passed)
            if not self.replay.playing:
                self.tick()

    def action_pause(self) -> None:
        self.replay.toggle()
        self.tick()

    def action_skip(self, seconds: int) -> None:
        self._go(self.replay.now + seconds)

    def action_edge(self, end: int) -> None:
        player = self.replay.player
        self._go(player.end if end else player.start)

    def action_speed(self, faster: int) -> None:
        self.replay.change_speed(bool(faster))
        self.tick()

    def _go(self, time: float) -> None:
        self.replay.seek(time)
        self.top.on_scope_changed()
        self.tick()
