"""Reading of kvtop recordings as profiles."""

from __future__ import annotations

import gzip
import subprocess
import sys
from pathlib import Path

import pytest

from kvtop.formats.detect import Format, UnknownFormatError, detect
from kvtop.formats.model import ProfileError, ReadOptions
from kvtop.formats.read import open_profile
from kvtop.model.events import (
    ON_CPU,
    Event,
    NodeState,
    NodeStatus,
    PipelineStats,
    Role,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.model import Split
from kvtop.model.profile.stacks import StackTable
from tests.factories.recordings import META, RUN, STARTED, write
from tests.formats.test_read import symbols

APPLY, SEND, PYTHON = ("main", "apply"), ("main", "send"), ("<module>", "loop")


def make_sample(seconds: float, pid: int, event: str, stack: int) -> StackSample:
    return StackSample(STARTED + seconds, pid, pid + 1, f"thread{pid}", event, 250, stack)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Record ten seconds: node0 runs ``apply`` in the first half, and node1 ``send`` after it."""
    table = StackTable()

    def stack(names: tuple[str, ...]) -> int:
        return table.stack_id([table.frame_id(name, "/bin/x") for name in names])

    apply, send, spied = stack(APPLY), stack(SEND), stack(PYTHON)
    names = {"executable": "x", "started_as": "server"}
    target = Target("node0", 10, Role.LEADER, "node", True, **names)
    node = NodeStatus(STARTED + 5, "node1", 20, NodeState.UP, Role.FOLLOWER, 1, "node0")
    events: list[Event] = [
        TargetsChanged(STARTED, (target,)),
        RuntimeSampleBatch((make_sample(0.5, 10, ON_CPU, spied),)),
        SampleBatch(tuple(make_sample(1 + second, 10, "cycles", apply) for second in range(4))),
        PipelineStats(STARTED + 5, 4, 0, 0, 0, 0.1, "cycles", 99, "fp", sampled_seconds=4),
        node,
        SampleBatch(tuple(make_sample(6 + second, 20, "cycles", send) for second in range(3))),
        SampleBatch((make_sample(9, 30, "faults", send),)),
    ]
    return write(tmp_path / "misleading.svg", events, table)


def test_a_recording_is_grouped_by_target_and_has_its_metadata(file: Path) -> None:
    profile = open_profile(str(file))
    assert symbols(profile) == {"": {APPLY: 4, SEND: 3}}
    assert symbols(profile, Split.COMMAND) == {"node0": {APPLY: 4}, "node1": {SEND: 3}}
    assert list(symbols(profile, Split.PROCESS)) == ["node0 (10)", "node1 (20)"]
    assert list(symbols(profile, Split.THREAD)) == ["thread10 (11)", "thread20 (21)"]
    assert profile.name_of(Split.COMMAND) == "target"
    assert profile.table.display_frame(profile.table.frame(0)).object == "server"
    meta = profile.meta
    assert (meta.title, meta.host, meta.event) == (RUN.title, META.host, "cycles")
    assert (meta.frequency, meta.command) == ("99 Hz", "kvtop --attach 1")
    # The duration is the time in which perf sampled any event, including the page fault.
    assert (profile.duration, profile.start) == (8, RUN.wall_offset + STARTED + 1)


def test_other_events_and_weights_can_be_selected(file: Path) -> None:
    (note,) = open_profile(str(file)).notes
    assert "--event" in note and "faults, on-cpu" in note
    other = open_profile(str(file), ReadOptions(event="faults"))
    assert symbols(other, Split.COMMAND) == {"thread30": {SEND: 1}}
    assert symbols(open_profile(str(file), ReadOptions(event=ON_CPU))) == {"": {PYTHON: 1}}
    by_period = open_profile(str(file), ReadOptions(weight_by_period=True))
    assert symbols(by_period) == {"": {APPLY: 1000, SEND: 750}}
    assert by_period.meta.unit == "cycles"


def test_without_perf_the_runtime_samples_are_the_profile(
    tmp_path: Path,
) -> None:
    table = StackTable()
    stack = table.stack_id([table.frame_id(name, "a.py") for name in PYTHON])
    batch = RuntimeSampleBatch((make_sample(1, 10, ON_CPU, stack),))
    path = write(tmp_path / "a", [batch], table)
    profile = open_profile(str(path))
    assert symbols(profile) == {"": {PYTHON: 1}}
    assert (profile.meta.event, profile.notes) == (ON_CPU, [])


def test_a_time_range_selects_samples(file: Path) -> None:
    # As in a replay, time 0 is the first event, which comes before the first sample.
    assert symbols(open_profile(str(file), ReadOptions(end=2))) == {"": {APPLY: 1}}
    assert symbols(open_profile(str(file), ReadOptions(start=4, end=7))) == {
        "": {APPLY: 1, SEND: 1}
    }
    assert open_profile(str(file), ReadOptions(start=7.5)).total == 1
    with pytest.raises(ProfileError, match="no samples in that time"):
        open_profile(str(file), ReadOptions(start=60))


@pytest.mark.live
def test_a_recording_can_be_read_from_a_pipe(file: Path) -> None:
    command = [sys.executable, "-m", "kvtop", "flame", "-", "--format", "folded", "-o", "-"]
    result = subprocess.run(command, input=file.read_bytes(), capture_output=True, check=True)
    assert sorted(result.stdout.decode().splitlines()) == [
        "node0;main;apply 4",
        "node1;main;send 3",
    ]
    result = subprocess.run(
        command, input=file.read_bytes()[:300], capture_output=True, check=False
    )
    assert result.returncode == 2 and b"standard input is not a recording" in result.stderr


def test_a_truncated_recording_is_read_as_far_as_it_goes(file: Path) -> None:
    data = file.read_bytes()
    file.write_bytes(data[:-12])
    profile = open_profile(str(file))
    assert symbols(profile) == {"": {APPLY: 4, SEND: 3}}
    assert any("cut off" in note for note in profile.notes)
    assert not any(note.endswith(".") for note in profile.notes)


def test_a_recording_is_detected_by_its_content(file: Path) -> None:
    data = file.read_bytes()
    assert detect(data) is Format.RECORDING
    # pprof files are gzipped too.
    assert detect(gzip.compress(b"\x0a\x04\x08\x01\x10\x02")) is Format.PPROF
    with pytest.raises(UnknownFormatError, match="decompressed"):
        detect(gzip.decompress(data))


def test_a_time_range_is_rejected_for_a_format_without_times(tmp_path: Path) -> None:
    path = tmp_path / "a.folded"
    path.write_text("main;work 3\n")
    with pytest.raises(ProfileError, match="folded format, from which kvtop reads no timestamps"):
        open_profile(str(path), ReadOptions(start=1))


@pytest.mark.parametrize(
    ("event", "native"), [("cpu-clock", "C and the kernel"), ("cpu-clock:u", "C functions")]
)
def test_kernel_frames_are_offered_only_if_the_event_has_them(
    event: str, native: str, tmp_path: Path
) -> None:
    table = StackTable()
    python = table.stack_id([table.frame_id(name, "a.py") for name in PYTHON])
    interpreter = table.stack_id([table.frame_id("_PyEval_EvalFrameDefault", "/usr/bin/python3")])
    times = [1 + tenth / 10 for tenth in range(30)]
    events: list[Event] = [
        SampleBatch(tuple(make_sample(time, 10, event, interpreter) for time in times)),
        RuntimeSampleBatch(tuple(make_sample(time, 10, ON_CPU, python) for time in times)),
    ]

    (note,) = open_profile(str(write(tmp_path / "a", events, table))).notes

    assert note.endswith(f"--event {event} has {native}")
