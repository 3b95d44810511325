"""``kvtop report``: what it writes where, and its errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.cli.report_input import open_input
from kvtop.formats.folded import write_folded
from kvtop.model.events import (
    CollectorStatus,
    Event,
    Health,
    PipelineStats,
    ProcessUsage,
    Role,
    SampleBatch,
    StackSample,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.stacks import StackTable
from kvtop.report.blocks import Table
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from kvtop.report.markdown import write_markdown
from kvtop.report.sections.methodology import collector_problems
from tests.factories import report as factory
from tests.factories.recordings import STARTED, write
from tests.factories.run import make_state
from tests.factories.stacks import stack


@pytest.fixture
def recording(tmp_path: Path) -> Path:
    return factory.record(tmp_path / "run.kvtop")


def test_the_format_follows_the_option_or_the_suffix(recording: Path, tmp_path: Path) -> None:
    assert main(["report", str(recording)]) == 0
    page = recording.with_suffix(".html").read_text()
    assert page.startswith("<!doctype html>") and "39,800 operations" in page
    assert main(["report", str(recording), "--format", "markdown"]) == 0
    assert recording.with_suffix(".md").read_text().startswith("# ")
    named = tmp_path / "pr.md"
    assert main(["report", str(recording), "-o", str(named), "--title", "Before *"]) == 0
    assert named.read_text().startswith("# Before \\*\n")


def test_a_dash_writes_to_standard_output(
    recording: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    assert main(["report", str(recording), "-o", "-", "--format", "markdown"]) == 0
    assert b"39,800 operations" in capsysbinary.readouterr().out


def test_unusable_input_exits_with_2_and_writes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", "/"]) == main(["report", str(tmp_path / "none")]) == 2
    assert "No such file" in capsys.readouterr().err
    (tmp_path / "odd").write_bytes(b"\0\1\2")
    assert main(["report", str(tmp_path / "odd"), "-o", str(tmp_path / "x.html")]) == 2
    assert not (tmp_path / "x.html").exists()
    page = tmp_path / "page.html"
    page.write_text("a;b 1\n")
    assert main(["report", f"{tmp_path}/./page.html"]) == 2
    assert "-o FILE" in capsys.readouterr().err
    assert page.read_text() == "a;b 1\n"


def test_an_unwritable_output_exits_with_2(
    recording: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(recording), "-o", str(recording / "x.html")]) == 2
    assert "cannot write" in capsys.readouterr().err


def test_a_truncated_recording_is_reported(
    recording: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cut = tmp_path / "cut.kvtop"
    cut.write_bytes(recording.read_bytes()[:-200])
    out = tmp_path / "cut.md"
    assert main(["report", str(cut), "-o", str(out)]) == 0
    assert "cut off" in out.read_text() and "cut off" in capsys.readouterr().err


def test_a_plain_profile_gets_fewer_sections(tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "_start", "main", "hot"): 300, stack(table, "_start", "main"): 100}
    file = tmp_path / "a.folded"
    file.write_text(write_folded(counts, table))
    report = compose(open_input(str(file)))
    sections = {section.id for section in report.sections}
    assert sections == {
        "flamegraph",
        "functions",
        "environment",
        "methodology",
        "reproduce",
    }
    assert any("only stacks" in caveat for caveat in report.caveats)
    assert [(tile.name, tile.value) for tile in report.tiles] == [("Samples", "400")]
    hot = next(section for section in report.sections if section.id == "functions").blocks[0]
    assert isinstance(hot, Table) and hot.rows[0][0] == "75%"


def test_an_empty_recording_gets_a_report(tmp_path: Path) -> None:
    table = StackTable()
    empty = write(tmp_path / "empty.kvtop", [], table)
    report = compose(open_input(str(empty)))
    assert {section.id for section in report.sections} == {
        "environment",
        "methodology",
        "reproduce",
    }
    assert "has no samples" in report.caveats[0]
    assert write_html(report) and write_markdown(report)


def test_a_recording_of_one_process_gets_a_cpu_tile_and_a_finding(tmp_path: Path) -> None:
    table = StackTable()
    hot = stack(table, "_start", "main", "hot")
    samples = tuple(
        StackSample(STARTED + n / 100, 7, 7, "prog", "cpu-clock", 10**7, hot) for n in range(300)
    )
    events: list[Event] = [
        TargetsChanged(STARTED, (Target("prog(7)", 7, Role.OTHER, "prog --now"),)),
        SampleBatch(samples),
        PipelineStats(STARTED + 3, 300, 0, 0, 0, 0.1, "cpu-clock", 100, "fp"),
        ProcessUsage(STARTED, "prog(7)", 7, None, 1 << 20, 1, "S"),
        ProcessUsage(STARTED + 2, "prog(7)", 7, 50.0, 1 << 20, 1, "S"),
    ]
    path = write(tmp_path / "one.kvtop", events, table)
    report = compose(open_input(str(path)))
    assert report.diagnosis.findings[0].text == "hot uses 100% of CPU time"
    tiles = [(tile.name, tile.value) for tile in report.tiles]
    assert tiles == [("CPU", "0.5"), ("Samples", "300")]
    flames = next(section for section in report.sections if section.id == "flamegraph").blocks
    assert [getattr(block, "title", "") for block in flames] == ["On-CPU"]


def test_idle_time_counts_towards_the_duration(tmp_path: Path) -> None:
    table = StackTable()
    hot = stack(table, "_start", "main", "hot")
    sample = StackSample(STARTED + 4, 7, 7, "prog", "cpu-clock", 10**7, hot)
    events: list[Event] = [
        PipelineStats(STARTED + n, 0, 0, 0, 0, 0.1, "cpu-clock", 100, "fp", sampled_seconds=n)
        for n in range(11)
    ]
    events.insert(6, SampleBatch((sample, sample._replace(time=STARTED + 5))))
    assert open_input(str(write(tmp_path / "a.kvtop", events, table))).seconds == 10


def test_sample_counts_continue_across_perf_restarts() -> None:
    def stats(seconds: float, samples: int, lost: int) -> PipelineStats:
        return PipelineStats(STARTED + seconds, samples, lost, 0, 0, 0.1, "cpu-clock", 99, "fp")

    state = make_state()
    for event in (stats(1, 50, 1), stats(2, 100, 2), stats(3, 10, 0), stats(4, 30, 3)):
        state.apply(event)
    assert (state.lost_of_records, len(state.streams)) == ((5, 135), 2)


def test_collector_problems_have_their_time_range() -> None:
    state = make_state()
    for seconds, health in ((0, Health.STARTING), (1, Health.DEGRADED), (4, Health.OK)):
        reason = "no node answers" if health is Health.DEGRADED else ""
        state.apply(CollectorStatus(seconds, "cluster", health, reason))
    state.apply(CollectorStatus(2, "perf_stat", Health.UNAVAILABLE, "not allowed"))
    assert [*collector_problems(state, 0.0, 9.0)] == [
        ("cluster", "no node answers (+0:01 to +0:04)"),
        ("perf stat", "not allowed"),
    ]


def test_an_interpreter_without_python_frames_shows_native_functions(tmp_path: Path) -> None:
    file = tmp_path / "a.folded"
    nameless = "python3;_start;main;[unknown]"
    file.write_text(
        f"{nameless};_PyEval_EvalFrameDefault 300\n{nameless} 50\nother;_start;tiny 4\n"
    )
    report = compose(open_input(str(file)))
    hot = next(section for section in report.sections if section.id == "functions").blocks
    functions = hot[0]
    assert isinstance(functions, Table)
    assert [row[4] for row in functions.rows][:2] == ["_PyEval_EvalFrameDefault", "main"]


@pytest.mark.parametrize(
    ("line", "other"),
    [
        ("report a.kvtop -o a.md -o a.svg", "flame"),
        ("report a.kvtop --format pprof", "flame"),
        ("flame a.kvtop -o a.html", "report"),
        ("flame a.kvtop --format markdown", "report"),
    ],
)
def test_a_wrong_format_names_the_other_command(
    line: str, other: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(line.split()) == 2
    assert capsys.readouterr().err.endswith(f"; use kvtop {other}.\n")


def test_format_is_that_of_the_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "input").write_text("main;work 5\n")

    assert main(["flame", str(file), "--format", "folded", "-o", "-"]) == 0
    assert capsys.readouterr().out.startswith("main;work 5")


@pytest.mark.parametrize("option", [("--end", "5"), ("--only", ".")])
def test_a_filter_is_refused_where_the_report_would_ignore_it(
    option: tuple[str, str], recording: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(recording), *option, "-o", "-"]) == 2
    assert f"remove {option[0]}" in capsys.readouterr().err


def test_a_file_that_kvtop_named_is_mentioned_without_a_terminal(
    recording: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(recording), "--format", "markdown"]) == 0
    assert f"wrote {recording.with_suffix('.md')}." in capsys.readouterr().err
