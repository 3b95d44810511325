"""Estimate, in two minutes, how much kvtop's memory grows in an hour with the default cluster.

    python -m benchmarks.profile_memory [--minutes 60] [RECORDING]

The cluster is recorded for a minute, unless a recording is given. The recording is then replayed
in a loop, with shifted timestamps, into everything that the main screen reads.

``--rate`` is the number of samples per second. ``--new`` is the share of stacks that were never
seen before, which is a third in a real run of ten minutes. The sample ring holds ten minutes, so
memory must stop growing soon after that.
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
from kvtop.profile.ring import SampleRing
from kvtop.profile.scope import Scope
from kvtop.profile.stacks import StackTable
from kvtop.recording.reader import Recording
from kvtop.state.run_state import RunState

WINDOW_SECONDS = 30.0


def record(path: Path, seconds: int) -> None:
    """Record the default cluster."""
    command = [sys.executable, "-m", "kvtop", "run", "--record", str(path)]
    command += ["--duration", str(seconds)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)


class Replay:
    """Replays a recording in a loop into a run state with the limits of a live run."""

    def __init__(self, recording: Recording, rate: float, new_share: float) -> None:
        self._table = recording.table
        self._events = list(recording.events())
        self._seconds = recording.span[1] - recording.span[0]
        batches = [event for event in self._events if isinstance(event, SampleBatch)]
        held = sum(len(batch.samples) for batch in batches)
        self._repetitions = max(1, round(rate * self._seconds / max(1, held)))
        """How often each sample is repeated to reach the rate, which a busy host falls short of."""
        self._new_share = new_share
        self._rng = random.Random(1)
        self.state = RunState(recording.meta.run, SampleRing(StackTable()))
        self._app_stacks = app_stacks(self.state.table)
        self._diagnoser = Diagnoser(self.state, stacks=self._app_stacks)
        self._analyzed_at = 0.0

    def play(self, number: int) -> None:
        """Play the recording once, as if ``number`` repetitions had preceded it."""
        for event in self._events:
            self.state.apply(self._shifted(event, number * self._seconds))
            now = self.state.ring.last_time or 0.0
            if now - self._analyzed_at >= WINDOW_SECONDS:
                self._analyzed_at = now
                self._diagnoser.cpu_functions(Scope(WINDOW_SECONDS))
                self._diagnoser.diagnosis(Scope(WINDOW_SECONDS))

    def _shifted(self, event: Event, seconds: float) -> Event:
        if isinstance(event, SampleBatch | RuntimeSampleBatch):
            samples = (
                sample._replace(time=sample.time + seconds, stack=self._copy_stack(sample.stack))
                for sample in event.samples
                for _ in range(self._repetitions)
            )
            return replace(event, samples=tuple(samples))
        timed: Any = event
        return replace(timed, time=timed.time + seconds) if hasattr(event, "time") else event

    def _copy_stack(self, stack: int) -> int:
        table = self.state.table
        frames = [table.intern(self._table.frame(frame)) for frame in self._table.frames(stack)]
        if frames and self._rng.random() < self._new_share:
            frames += self._rng.choices(frames, k=4)
        return table.stack_id(frames)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rate", type=float, default=120)
    parser.add_argument("--new", type=float, default=1 / 3)
    parser.add_argument("--record-seconds", type=int, default=60, help="lower it for a smoke test")
    parser.add_argument("recording", type=Path, nargs="?")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        path = options.recording or Path(directory) / "minute.kvtop"
        if options.recording is None:
            record(path, options.record_seconds)
        replay = Replay(Recording.open(path), options.rate, options.new)
    # The same garbage collector settings as in a live run.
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
