"""Whole stacks and Python's functions, whatever Python and perf there are: see ``make distros``."""

from __future__ import annotations

import json
import platform
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.doctor.environment import has_perf_jit
from kvtop.events import RuntimeSampleBatch, SampleBatch, StackSample
from kvtop.profile.frames import Frame, FrameKind
from kvtop.recording.reader import Recording
from tests.collectors.helpers import compiled, kvtop

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SERVICE = """
import ctypes, time
def hash_keys(n):
    return sum(i * i for i in range(n))
def serve():
    while True:
        hash_keys(20000)
        # The names of functions are in a buffer of the interpreter until then.
        ctypes.CDLL(None).fflush(None)
serve()
"""


class Profile:
    """What a run of kvtop recorded in the first ten seconds with samples."""

    def __init__(self, directory: Path, *argv: str) -> None:
        file = directory / "run.kvtop"
        done = kvtop("--once", "--json", "--duration", "12", "--record", file, *argv)
        assert done.returncode == 0, done.stderr
        self.header = json.loads(done.stdout)
        run = Recording.open(file)
        events = list(run.events())
        self.table = run.table
        self.samples = self._first([e for e in events if isinstance(e, SampleBatch)])
        self.spied = self._first([e for e in events if isinstance(e, RuntimeSampleBatch)])

    @staticmethod
    def _first(batches: list[SampleBatch] | list[RuntimeSampleBatch]) -> list[StackSample]:
        samples = [sample for batch in batches for sample in batch.samples]
        begin = min((sample.time for sample in samples), default=0)
        return [sample for sample in samples if sample.time <= begin + 10]

    @property
    def whole(self) -> float:
        """Share of the samples whose stacks reach their thread's start."""
        broken = sum(self.table.is_truncated(sample.stack) for sample in self.samples)
        return 1 - broken / len(self.samples)

    def functions(self, samples: list[StackSample], wanted: Callable[[Frame], bool]) -> set[str]:
        frames = {frame for sample in samples for frame in self.table.frames(sample.stack)}
        return {f.symbol for f in map(self.table.frame, frames) if wanted(f)}


def is_store(frame: Frame) -> bool:
    return frame.kind is FrameKind.MANAGED and "/kvtop/workload/" in frame.file


def test_the_cluster(tmp_path: Path, record_property: Callable[[str, str], None]) -> None:
    profile = Profile(tmp_path)
    own = profile.functions(profile.samples if has_perf_jit() else profile.spied, is_store)
    whose = "perf" if has_perf_jit() else "the Python sampler"
    record_property(
        "measured",
        f"Python {platform.python_version()}: {profile.whole:.1%} of {len(profile.samples)} stacks "
        f"whole, {len(own)} functions of the store by {whose}",
    )
    assert profile.whole >= 0.95
    assert len(own) > 3


def test_a_program_with_frame_pointers(tmp_path: Path) -> None:
    profile = Profile(tmp_path, "--", str(compiled(tmp_path, "spin.c")))
    assert profile.whole > 0.95
    assert profile.functions(profile.samples, lambda f: f.symbol == "by_three")


@pytest.mark.parametrize("options", [[], ["-X", "perf_jit"]], ids=["plain", "perf_jit"])
def test_a_python_program(tmp_path: Path, options: list[str]) -> None:
    if options and not has_perf_jit():
        pytest.skip("-X perf_jit came with Python 3.13")
    script = tmp_path / "service.py"
    script.write_text(SERVICE)
    profile = Profile(tmp_path, "--", sys.executable, *options, str(script))
    for pid in {sample.pid for sample in profile.samples}:
        Path(f"/tmp/jit-{pid}.dump").unlink(missing_ok=True)
    assert profile.whole >= 0.95
    samples = profile.samples if options else profile.spied
    assert profile.functions(samples, lambda f: f.symbol == "hash_keys")
