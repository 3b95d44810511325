"""The dashboard for a recording, with additional keys that move through time."""

from __future__ import annotations

import gc
import time
from typing import ClassVar, override

from kvtop.app.app import KvtopApp
from kvtop.model.events.trace import TraceView
from kvtop.session.base import Session
from kvtop.session.replay import ReplaySession
from kvtop.widgets.keys import Key, Task
from kvtop.widgets.toolkit.pane import Pane

FRAME_SECONDS = 0.1
_MAX_SECONDS_PER_FRAME = 1.0
_SECONDS_TO_PAINT = 0.1
"""The time that the first screen gets to reach the terminal, before the analysis blocks the UI."""

REPLAY_KEYS = (
    Key(
        "comma full_stop",
        "skip(-5) skip(5)",
        "Skip 5 seconds back or forward",
        "skip 5 s",
        rank=1,
        shown=", .",
        task=Task.TIME,
    ),
    Key("", "skip(-60)", "Skip a minute back", task=Task.TIME),
    Key("", "skip(60)", "Skip a minute forward", task=Task.TIME),
    Key("", "speed(0)", "Play slower", task=Task.TIME),
    Key("", "speed(1)", "Play faster", task=Task.TIME),
    Key("", "edge(0)", "Go to the start", task=Task.TIME),
    Key("", "edge(1)", "Go to the end", task=Task.TIME),
)
_LIVE_ONLY_ACTIONS = {"toggle_recording", "wakers", "again", "attach", "open_machine"}


class ReplayApp(KvtopApp):
    """Plays a recording. Commands that need a live target are hidden."""

    KEYS: ClassVar[tuple[Key, ...]] = (*REPLAY_KEYS, *KvtopApp.KEYS)

    def __init__(self, session: Session) -> None:
        assert isinstance(session, ReplaySession)
        super().__init__(session)
        self.replay = session
        self._advanced_at = 0.0
        self.shown.scope = self.shown.scope.limited_to(session.whole_run)

    @override
    def offers(self, action: str) -> bool:
        # "trace('locks')" has the name trace and the argument locks.
        name, _, argument = action.rstrip("')").partition("('")
        if name == "trace":
            return self.replay.player.first_use_of(TraceView(argument)) is not None
        if argument == "waits":
            return self.replay.player.has_waits
        return _LIVE_ONLY_ACTIONS.isdisjoint((name, argument)) and super().offers(action)

    @override
    def on_mount(self) -> None:
        self._advanced_at = time.monotonic()
        self.set_interval(FRAME_SECONDS, self._play)
        if self.replay.postpones_analysis:
            self.call_after_refresh(self.set_timer, _SECONDS_TO_PAINT, self._analyze)
        if warning := self.replay.player.recording.warning:
            self.notify(warning, severity="warning", timeout=8, markup=False)

    def _analyze(self) -> None:
        self.replay.postpones_analysis = False
        for screen in self.screen_stack:
            for pane in screen.query(Pane):
                pane.mark_outdated()
        gc.disable()  # Nearly all objects of the analysis live as long as the UI.
        self.tick()
        gc.freeze()
        gc.enable()

    def _play(self) -> None:
        now = time.monotonic()
        # After a delay the replay continues from where it was instead of jumping ahead.
        passed, self._advanced_at = min(now - self._advanced_at, _MAX_SECONDS_PER_FRAME), now
        if self.replay.playing:
            self.replay.advance(passed)
            if not self.replay.playing:
                self.tick()

    @override
    def action_pause(self) -> None:
        self.replay.toggle()
        self._follow_position()
        self.tick()

    def action_skip(self, seconds: int) -> None:
        """Skip forward, or back if ``seconds`` is negative."""
        self._seek(self.replay.now + seconds)

    def action_edge(self, end: int) -> None:
        """Go to the end of the recording if ``end`` is 1, or to its start if ``end`` is 0."""
        player = self.replay.player
        self._seek(player.end if end else player.start)

    def action_speed(self, faster: int) -> None:
        """Speed up playback if ``faster`` is 1, or slow it down if ``faster`` is 0."""
        self.replay.change_speed(bool(faster))
        self.tick()

    def _follow_position(self) -> None:
        """Show the whole run when playback is at the end, and a moving window otherwise."""
        run, whole_run = self.shown, self.replay.whole_run
        if run.scope.range in (None, whole_run):
            is_at_end = self.replay.now >= self.replay.player.end
            run.scope = run.scope.limited_to(whole_run if is_at_end else None)

    def _seek(self, time: float) -> None:
        self.replay.seek(time)
        self._follow_position()
        self.top.on_scope_changed()
        self.tick()
