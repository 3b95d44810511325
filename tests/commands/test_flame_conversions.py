"""``kvtop flame`` preserves timestamps and units when it converts between formats."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.model.events import SampleBatch, StackSample
from kvtop.model.profile.stacks import StackTable
from tests.environment import needs_perf
from tests.factories.recordings import STARTED, write


def test_equal_times_in_different_units_are_no_change(tmp_path: Path) -> None:
    def convert_to_pprof(name: str, weight: int, unit: str) -> str:
        source, output = tmp_path / f"{name}.folded", tmp_path / f"{name}.pb.gz"
        source.write_text(f"a;b {weight}\n")
        assert main(["flame", str(source), "--count-name", unit, "-o", str(output)]) == 0
        return str(output)

    before = convert_to_pprof("before", 3, "milliseconds")
    after = convert_to_pprof("after", 3000, "µs")

    assert main(["diff", before, after, "-o", str(tmp_path / "diff.svg")]) == 0

    box_classes = re.findall(r'<g class="box (\w+)"', (tmp_path / "diff.svg").read_text())
    assert set(box_classes) == {"same"}


@pytest.mark.parametrize(("options", "samples"), [((), 10), (("--start", "0:02", "--end", "4"), 2)])
def test_time_range_selects_samples_of_a_recording(
    tmp_path: Path, options: tuple[str, ...], samples: int
) -> None:
    table = StackTable()
    stack = table.stack_id([table.frame_id(name, "/bin/x") for name in ("main", "work")])
    one_per_second = (StackSample(STARTED + n, 1, 1, "x", "cycles", 1, stack) for n in range(10))
    recording = write(tmp_path / "a.kvtop", [SampleBatch(tuple(one_per_second))], table)
    output = tmp_path / "a.folded"

    assert main(["flame", str(recording), *options, "-o", str(output)]) == 0

    assert output.read_text() == f"x;main;work {samples}\n"


def test_diff_writes_each_of_several_outputs(tmp_path: Path) -> None:
    (profile := tmp_path / "a.folded").write_text("a;b 3\n")
    page, graph = tmp_path / "diff.html", tmp_path / "diff.svg"

    assert main(["diff", str(profile), str(profile), "-o", str(page), "-o", str(graph)]) == 0

    assert "<html" in page.read_text()
    assert "<html" not in graph.read_text()


def test_diff_says_that_a_recording_without_data_was_cut_off(tmp_path: Path, capfd) -> None:
    recording = write(tmp_path / "a.kvtop", [], StackTable())
    recording.write_bytes(recording.read_bytes()[:-10])

    assert main(["diff", str(recording), str(recording)]) == 2

    assert "has no data to compare. The recording was cut off" in capfd.readouterr().err


@pytest.mark.live
@needs_perf
def test_the_counts_of_perf_stat_record_are_not_a_profile(tmp_path: Path, capfd) -> None:
    counts = tmp_path / "perf.data"
    events = "task-clock,page-faults"
    subprocess.run(["perf", "stat", "record", "-e", events, "-o", counts, "true"], check=True)

    assert main(["flame", str(counts), "--format", "folded"]) == 2

    assert "perf stat record saves counts" in capfd.readouterr().err
