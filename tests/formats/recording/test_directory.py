"""The commands that take a directory of ``kvtop watch`` cover all of its recordings, once."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.cli.main import main
from kvtop.formats.recording.directory import open_recordings
from kvtop.formats.recording.time_shift import shifted
from kvtop.model.events import (
    KernelState,
    PipelineStats,
    SampleBatch,
    ServedRequests,
    StackSample,
)
from kvtop.model.profile.stacks import StackTable
from tests.factories.observed import Calling, InState, observed
from tests.factories.recordings import STARTED, write
from tests.factories.server import META_OF_SERVER, POSTGRES, route

HOUR = 3600


def record(directory: Path, name: str, seconds: range, started=STARTED, booted_later=0.0) -> None:
    """Write a file with ten samples in ``name`` and one request to it in each of ``seconds``."""
    table, events = StackTable(), []
    stack = table.stack_id([table.frame_id(name, "/bin/shop")])
    for second in seconds:
        times = [started + second + n / 10 for n in range(10)]
        samples = (StackSample(time, 7, 7, "shop", "cpu-clock", 10**8, stack) for time in times)
        end = started + second + 1
        events += [
            SampleBatch(tuple(samples)),
            PipelineStats(end, 10 * second, 0, 0, 0, 0.1, "cpu-clock", 10, "fp"),
            ServedRequests(end, 1.0, 1.0, (route(f"GET /{name}", 1, 0.01),)),
        ]
    offset = META_OF_SERVER.run.wall_offset + booted_later
    run = replace(META_OF_SERVER.run, started=started, wall_offset=offset)
    meta = replace(META_OF_SERVER, run=run, wall=started + seconds.start + offset)
    write(directory / f"2026-{name}.kvtop", events, table, meta)


@pytest.fixture
def directory(tmp_path) -> Path:
    record(tmp_path, "rebooted", range(10), started=STARTED - 50, booted_later=2 * HOUR)
    record(tmp_path, "night", range(20))
    record(tmp_path, "morning", range(15, 30))  # It repeats five seconds of the file before.
    record(tmp_path, "restarted", range(10), started=STARTED + HOUR)
    return tmp_path


SECONDS = {"night": 20, "morning": 10, "restarted": 10, "rebooted": 10}


def test_a_flamegraph_has_every_sample_once(directory, capsys):
    assert main(["flame", str(directory), "--format", "folded"]) == 0

    lines = [line.rpartition(";")[2].split() for line in capsys.readouterr().out.splitlines()]
    assert {name: int(count) / 10 for name, count in lines} == SECONDS


def test_a_report_has_every_request_once_and_the_rate_of_the_recorded_time(directory, capsys):
    assert main([str(directory), "--json", "--full"]) == 0

    requests = json.loads(capsys.readouterr().out)["requests"]
    assert {
        row["name"].removeprefix("GET /"): row["count"] for row in requests["routes"]
    } == SECONDS
    assert requests["total"]["rate"] == 1


def test_a_document_names_the_functions_of_all_files(directory, capsys):
    assert main(["report", str(directory), "--format", "markdown", "-o", "-"]) == 0

    text = capsys.readouterr().out
    assert all(name in text for name in SECONDS)


def test_a_comparison_counts_the_samples_of_all_files(directory, capsys):
    main(["diff", str(directory), str(directory / "2026-night.kvtop"), "--format", "json"])

    assert json.loads(capsys.readouterr().out)["before"][0]["weight"] == 500


def test_a_run_after_a_reboot_keeps_its_time_of_day(directory):
    first, last = open_recordings(directory).span

    assert last - first == pytest.approx(2 * HOUR - 50 + 10)


def test_an_unreadable_file_is_named_and_the_others_are_read(directory):
    (directory / "2026-empty.kvtop").touch()
    recording = open_recordings(directory)

    assert len(recording.load_state().ring) == 500
    assert ["2026-empty.kvtop is empty" in note for note in recording.notes] == [True]


def test_shifting_moves_the_times_within_an_event_and_keeps_its_durations():
    def request(began: float):
        work = InState(KernelState.RUNNING, 0.25)
        return observed("GET /", [work, Calling(POSTGRES, work)], began, time=began + 1)

    moved, original = shifted(request(64.0), 64.0), request(64.0)

    assert moved.time == 129
    for new, old in zip(moved.exchanges, original.exchanges, strict=True):
        times = zip(new[5:9], old[5:9], strict=True)
        assert [after - before for after, before in times] == pytest.approx([64] * 4)
    for new, old in zip(moved.intervals, original.intervals, strict=True):
        assert (new.start, new.end, new.seconds) == (old.start + 64, old.end + 64, old.seconds)


@pytest.mark.parametrize("name", ["", "2026-last.kvtop"], ids=["directory", "file"])
def test_reading_only_for_stacks_skips_requests_but_keeps_the_time_span(
    tmp_path: Path, name: str
) -> None:
    record(tmp_path, "first", range(3))
    served = [
        ServedRequests(STARTED + second, 1.0, 1.0, (route("GET /", 1, 0.01),))
        for second in (4.5, 9.5)
    ]
    write(tmp_path / "2026-last.kvtop", served, StackTable(), META_OF_SERVER)
    whole, partial = (open_recordings(str(tmp_path / name)) for _ in range(2))

    state, for_stacks = whole.load_state(), partial.load_state(only_for_stacks=True)

    assert state.requests.served.items and not for_stacks.requests.served.items
    assert len(for_stacks.ring) == len(state.ring)
    assert partial.span == whole.span
