"""Times the commands that read a server's recording, beside a program that only parses its JSON.

No other tool reads these files. The inputs repeat one of the corpus's recordings.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from math import ceil
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from benchmarks.peers.race import TIME, Contender, race
from benchmarks.peers.rows import compare
from benchmarks.tables import Line
from benchmarks.terminal_run import KVTOP, SAMPLES_SHOWN, TerminalRun
from kvtop.formats.recording.reader import Recording
from kvtop.formats.recording.time_shift import shifted
from kvtop.formats.recording.writer import RecordingWriter
from kvtop.model.events import SampleBatch

_SHORT_RECORDING = Path(__file__).parents[2] / "corpus/recordings/n-plus-one.kvtop"
_SECONDS = 10, 300
_RUNS_PER_SIDE = 1, 10
_HEADLINE = "takes"
_PARSE = """
import gzip, json, sys
for name in sys.argv[1:]:
    for line in gzip.open(name):
        json.loads(line)
"""


def stretch(source: Path, target: Path, seconds: float) -> None:
    """Write a recording that repeats ``source`` for at least ``seconds``."""
    recording = Recording.open(source)
    events, (first, last) = list(recording.events()), recording.span
    writer = RecordingWriter(target, recording.meta, recording.table)
    repeats = ceil(seconds / (last - first))
    for repeat in range(repeats):
        for event in events:
            writer.write(shifted(event, repeat * (last - first)))
        writer.flush(writer.take())
    writer.close(first + repeats * (last - first))


def one_recording(rounds: int) -> Iterator[Line]:
    """Yield the rows for opening a short and a long recording, and for converting them."""
    with tempfile.TemporaryDirectory() as directory:
        for seconds in _SECONDS:
            path = Path(directory, f"{seconds}.kvtop")
            stretch(_SHORT_RECORDING, path, seconds)
            parser, subject = _parser([path]), f"{seconds} s of a server"
            yield from _open(subject, path, parser, rounds)
            for name, arguments, result in (
                ("flame", ["flame", path], "<svg"),
                ("report", ["report", path, "-o", "-"], _HEADLINE),
                ("--once", [path, "--once"], _HEADLINE),
            ):
                ours = Contender("kvtop", [*KVTOP, *arguments], result)
                yield race(f"{name} of {subject}", ours, parser, rounds)


def diffs(rounds: int) -> Iterator[Line]:
    """Yield the rows for comparing one run with one, and ten runs with ten."""
    with tempfile.TemporaryDirectory() as directory:
        for runs in _RUNS_PER_SIDE:
            paths = [f"{directory}/{runs}-{number}.kvtop" for number in range(2 * runs)]
            for number, path in enumerate(paths):
                _write_variant(_SHORT_RECORDING, Path(path), number)
            sides = ",".join(paths[:runs]), ",".join(paths[runs:])
            ours = Contender("kvtop", [*KVTOP, "diff", *sides], r"\w")
            yield race(f"diff of {runs} against {runs}", ours, _parser(paths), rounds)


def _write_variant(source: Path, target: Path, number: int) -> None:
    """Copy a recording without ``number`` of its samples, since diff refuses copies of one run."""
    recording = Recording.open(source)
    events = list(recording.events())
    batches = (event for event in events if isinstance(event, SampleBatch))
    largest = max(batches, key=lambda batch: len(batch.samples))
    writer = RecordingWriter(target, recording.meta, recording.table)
    for event in events:
        is_largest = event is largest
        writer.write(replace(largest, samples=largest.samples[number:]) if is_largest else event)
    writer.flush(writer.take())
    writer.close(recording.span[1])


def _parser(paths: Sequence[str | Path]) -> Contender:
    return Contender("Python parses the JSON", [sys.executable, "-I", "-c", _PARSE, *paths])


def _open(subject: str, path: Path, parser: Contender, rounds: int) -> Iterator[Line]:
    """Yield rows with the times until the dashboard shows the profile, and the headline."""
    profile, headline, theirs = [], [], []
    for _ in range(rounds):
        with TerminalRun([*KVTOP, str(path)]) as run:
            profile.append(run.wait_for(SAMPLES_SHOWN))
            headline.append(run.wait_for(_HEADLINE))
        started_at = time.monotonic()
        subprocess.run(parser.command, check=True)
        theirs.append(time.monotonic() - started_at)
    for part, ours in (("first screen", profile), ("headline", headline)):
        yield compare(f"{part} of {subject}", [TIME], [median(ours)], parser.name, [median(theirs)])
