"""Stacks are complete and have Python frames with any Python and perf (``scripts/distros.sh``)."""

from __future__ import annotations

import json
import platform
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.formats.recording.reader import Recording
from kvtop.model.events import RuntimeSampleBatch, SampleBatch, StackSample
from kvtop.model.profile.frames import Frame, FrameKind
from tests.collectors.helpers import compiled, kvtop, of_kind
from tests.environment import PERF_JIT, needs_perf

pytestmark = [pytest.mark.live, pytest.mark.slow, needs_perf]

SERVICE = """
def hash_keys(n):
    return sum(i * i for i in range(n))
def serve():
    while True:
        hash_keys(20000)
serve()
"""


class Profile:
    """Runs kvtop, and holds the first ten seconds of samples from its recording."""

    def __init__(self, directory: Path, *argv: str) -> None:
        file = directory / "run.kvtop"
        result = kvtop("--once", "--json", "--duration", "12", "--record", file, *argv)
        assert result.returncode == 0, result.stderr
        self.report = json.loads(result.stdout)
        recording = Recording.open(file)
        events = list(recording.events())
        self.table = recording.table
        self.perf_samples = first_ten_seconds(of_kind(events, SampleBatch))
        self.runtime_samples = first_ten_seconds(of_kind(events, RuntimeSampleBatch))

    @property
    def complete_share(self) -> float:
        """The share (0..1) of perf's stacks that reach their thread's entry point."""
        truncated = sum(self.table.is_truncated(sample.stack) for sample in self.perf_samples)
        return 1 - truncated / len(self.perf_samples)

    def frames(self, samples: list[StackSample]) -> list[Frame]:
        """Return the distinct frames of some samples."""
        ids = {frame for sample in samples for frame in self.table.frames(sample.stack)}
        return [self.table.frame(frame) for frame in ids]

    def symbols(self, samples: list[StackSample]) -> set[str]:
        """Return the function names in some samples."""
        return {frame.symbol for frame in self.frames(samples)}


def first_ten_seconds(batches: list[SampleBatch] | list[RuntimeSampleBatch]) -> list[StackSample]:
    samples = [sample for batch in batches for sample in batch.samples]
    start = min((sample.time for sample in samples), default=0)
    return [sample for sample in samples if sample.time <= start + 10]


def is_store_code(frame: Frame) -> bool:
    return frame.kind is FrameKind.MANAGED and "/kvtop/workload/" in frame.file


def profile_python_service(directory: Path) -> Profile:
    script = directory / "service.py"
    script.write_text(SERVICE)
    return Profile(directory, "--", sys.executable, str(script))


def test_the_cluster_has_complete_stacks_with_its_python_functions(
    tmp_path: Path, record_property: Callable[[str, str], None]
) -> None:
    profile = Profile(tmp_path)

    if PERF_JIT.works:
        source, samples = "perf", profile.perf_samples
    else:
        source, samples = "the Python sampler", profile.runtime_samples
    functions = {frame.symbol for frame in profile.frames(samples) if is_store_code(frame)}
    record_property(
        "measured",
        f"Python {platform.python_version()}: {profile.complete_share:.1%} of "
        f"{len(profile.perf_samples)} stacks complete, "
        f"{len(functions)} functions of the store from {source}",
    )
    assert profile.complete_share >= 0.95
    assert len(functions) > 3


def test_a_c_program_with_frame_pointers_has_complete_stacks(tmp_path: Path) -> None:
    profile = Profile(tmp_path, "--", str(compiled(tmp_path, "spin.c")))

    assert profile.complete_share > 0.95
    assert "by_three" in profile.symbols(profile.perf_samples)


def test_python_functions_come_from_the_python_sampler_by_default(tmp_path: Path) -> None:
    profile = profile_python_service(tmp_path)

    assert profile.complete_share >= 0.95
    assert "hash_keys" in profile.symbols(profile.runtime_samples)
