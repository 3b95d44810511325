"""What an hour of the default cluster adds to kvtop's memory, in two minutes.

``python benchmarks/profile_memory.py [--minutes 60] [RECORDING]`` records the cluster for a minute,
or takes a recording. It is then played again and again, each time as if it went on, into all that
the main screen reads from, with ``--rate`` samples a second. Of the stacks a part (``--new``) was
never seen before: in a run of ten minutes it is a third. The ring holds ten minutes, so memory must
stop to grow soon after.
"""

from __future__ import annotations

import argparse
import gc
import random
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from kvtop.analysis.app_frames import app_stacks
from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.events import Event, RuntimeSampleBatch, SampleBatch
from kvtop.profile.ring import SampleFilter, SampleRing
from kvtop.profile.scope import Scope
from kvtop.profile.stacks import StackTable
from kvtop.recording.reader import Recording
from kvtop.state.run_state import RunState

WINDOW = 30.0


def record(path: Path) -> None:
    """Record a minute of the default cluster."""
    command = [sys.executable, "-m", "kvtop", "run", "--duration", "60", "--record", str(path)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)


class Replay:
    """A recording that goes on and on, into a store of a live run's size."""

    def __init__(self, recording: Recording, rate: float, new: float) -> None:
        self._table = recording.table
        self._events = list(recording.events())
        self._seconds = recording.span[1] - recording.span[0]
        held = sum(len(one.samples) for one in self._events if isinstance(one, SampleBatch))
        self._times = max(1, round(rate * self._seconds / max(1, held)))
        """How often each sample counts: on a busy machine perf takes fewer."""
        self._new = new
        self._chance = random.Random(1)
        self.state = RunState(recording.meta.run, SampleRing(StackTable()))
        self._own = app_stacks(self.state.table)
        self._diagnoser = Diagnoser(self.state, stacks=self._own)
        self._looked = 0.0

    def play(self, number: int) -> None:
        """The whole recording once, as what follows ``number`` others."""
        for event in self._events:
            self.state.apply(self._later(event, number * self._seconds))
            now = self.state.ring.last_time or 0.0
            if now - self._looked >= WINDOW:
                self._looked = now
                self._own.hotspots(self.state.ring.stack_counts(SampleFilter(start=now - WINDOW)))
                self._diagnoser.diagnosis(Scope(WINDOW))

    def _later(self, event: Event, seconds: float) -> Event:
        if isinstance(event, SampleBatch | RuntimeSampleBatch):
            samples = (
                one._replace(time=one.time + seconds, stack=self._stack(one.stack))
                for one in event.samples
                for _ in range(self._times)
            )
            return replace(event, samples=tuple(samples))
        timed: Any = event
        return replace(timed, time=timed.time + seconds) if hasattr(event, "time") else event

    def _stack(self, stack: int) -> int:
        table = self.state.table
        frames = [table.intern(self._table.frame(frame)) for frame in self._table.frames(stack)]
        if frames and self._chance.random() < self._new:
            frames += self._chance.choices(frames, k=4)
        return table.stack_id(frames)


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rate", type=float, default=120)
    parser.add_argument("--new", type=float, default=1 / 3)
    parser.add_argument("recording", type=Path, nargs="?")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        path = options.recording or Path(folder) / "minute.kvtop"
        if options.recording is None:
            record(path)
        replay = Replay(Recording.open(path), options.rate, options.new)
    # As kvtop does while it runs.
    gc.freeze()
    gc.set_threshold(50_000, 50, 100)
    ring, process = replay.state.ring, psutil.Process()
    start = process.memory_info().rss
    print("minute   samples held   stacks   MiB above the start")
    for minute in range(1, options.minutes + 1):
        replay.play(minute)
        if minute in (1, 2, 5) or minute % 10 == 0:
            used = (process.memory_info().rss - start) / 2**20
            print(f"{minute:6}   {len(ring):12,}  {len(ring.table):7,}   {used:19.0f}", flush=True)


if __name__ == "__main__":
    main()
