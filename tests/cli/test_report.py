"""``kvtop report`` as it is typed: what it writes where, and what it says when it cannot."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.events import (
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
from kvtop.formats.folded import write_folded
from kvtop.profile.stacks import StackTable
from kvtop.report.blocks import Table
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from kvtop.report.markdown import write_markdown
from kvtop.report.method import troubles
from kvtop.report.source import open_material
from tests.factories import report as made
from tests.factories.recordings import STARTED, write
from tests.factories.run import make_state
from tests.factories.stacks import stack


@pytest.fixture
def recording(tmp_path: Path) -> Path:
    return made.record(tmp_path / "made.kvtop")


def test_formats_and_names(recording: Path, tmp_path: Path) -> None:
    assert main(["report", str(recording)]) == 0
    page = recording.with_suffix(".html").read_text()
    assert page.startswith("<!doctype html>") and "39,800 operations" in page
    assert main(["report", str(recording), "--format", "markdown"]) == 0
    assert recording.with_suffix(".md").read_text().startswith("# ")
    named = tmp_path / "pr.md"
    assert main(["report", str(recording), "-o", str(named), "--title", "Before *"]) == 0
    assert named.read_text().startswith("# Before \\*\n")


def test_standard_output(recording: Path, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    assert main(["report", str(recording), "-o", "-", "--format", "markdown"]) == 0
    assert b"39,800 operations" in capsysbinary.readouterr().out


def test_own_rules_of_layers(recording: Path, tmp_path: Path) -> None:
    rules = tmp_path / "layers.toml"
    rules.write_text("[[rule]]\nlayer = 'wire'\nsymbol = '^tcp_sendmsg$'\n")
    out = tmp_path / "out.md"
    assert main(["report", str(recording), "-o", str(out), "--layers", str(rules)]) == 0
    assert "| wire | 51.5%" in out.read_text()


def test_what_cannot_be_read(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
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


def test_a_file_that_cannot_be_written(recording: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(recording), "-o", str(recording / "x.html")]) == 1
    assert "cannot write" in capsys.readouterr().err


def test_a_recording_that_was_cut_off_says_so(
    recording: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cut = tmp_path / "cut.kvtop"
    cut.write_bytes(recording.read_bytes()[:-200])
    out = tmp_path / "cut.md"
    assert main(["report", str(cut), "-o", str(out)]) == 0
    assert "cut off" in out.read_text() and "cut off" in capsys.readouterr().err


def test_a_profile_has_less_to_tell(tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "_start", "main", "hot"): 300, stack(table, "_start", "main"): 100}
    file = tmp_path / "a.folded"
    file.write_text(write_folded(counts, table))
    report = compose(open_material(str(file), ()))
    sections = {part.id for part in report.sections}
    assert sections == {"flame", "hot", "layers", "flames", "ran", "method", "again"}
    assert any("left out" in sentence for sentence in report.left_out)
    assert [(tile.name, tile.value) for tile in report.tiles] == [("Samples", "400")]
    hot = next(part for part in report.sections if part.id == "hot").blocks[1]
    assert isinstance(hot, Table) and hot.rows[0][0] == "75.0%"


def test_an_empty_recording_and_one_of_a_process(tmp_path: Path) -> None:
    table = StackTable()
    empty = write(tmp_path / "empty.kvtop", [], table)
    report = compose(open_material(str(empty), ()))
    assert {part.id for part in report.sections} == {"ran", "target", "method", "again"}
    assert "holds no samples" in report.left_out[0]
    assert write_html(report) and write_markdown(report)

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
    one = write(tmp_path / "one.kvtop", events, table)
    report = compose(open_material(str(one), ()))
    assert report.diagnosis.findings[0].text == "hot uses 100% of CPU time"
    tiles = [(tile.name, tile.value) for tile in report.tiles]
    assert tiles == [("CPU", "0.5"), ("Samples", "300")]
    flames = next(part for part in report.sections if part.id == "flames").blocks
    assert [getattr(block, "title", "") for block in flames] == ["Everything on the CPU"]


def test_time_in_which_nothing_ran_was_sampled_too(tmp_path: Path) -> None:
    table = StackTable()
    hot = stack(table, "_start", "main", "hot")
    sample = StackSample(STARTED + 4, 7, 7, "prog", "cpu-clock", 10**7, hot)
    events: list[Event] = [
        PipelineStats(STARTED + n, 0, 0, 0, 0, 0.1, "cpu-clock", 100, "fp", sampled_seconds=n)
        for n in range(11)
    ]
    events.insert(6, SampleBatch((sample, sample._replace(time=STARTED + 5))))
    assert open_material(str(write(tmp_path / "a.kvtop", events, table)), ()).seconds == 10


def test_samples_that_began_anew_are_counted_on() -> None:
    def stats(at: float, samples: int, lost: int) -> PipelineStats:
        return PipelineStats(STARTED + at, samples, lost, 0, 0, 0.1, "cpu-clock", 99, "fp")

    state = make_state()
    for event in (stats(1, 50, 1), stats(2, 100, 2), stats(3, 10, 0), stats(4, 30, 3)):
        state.apply(event)
    assert (state.samples_and_lost, len(state.streams)) == ((130, 5), 2)


def test_troubles_have_their_time() -> None:
    state = make_state()
    for at, health in ((0, Health.STARTING), (1, Health.DEGRADED), (4, Health.OK)):
        reason = "no node answers" if health is Health.DEGRADED else ""
        state.apply(CollectorStatus(at, "cluster", health, reason))
    state.apply(CollectorStatus(2, "perf_stat", Health.UNAVAILABLE, "not allowed"))
    assert [*troubles(state, 0.0, 9.0)] == [
        ("cluster", "no node answers (+0:01 to +0:04)"),
        ("perf stat", "not allowed"),
    ]


def test_the_interpreter_without_python_functions_is_a_program_like_others(tmp_path: Path) -> None:
    file = tmp_path / "a.folded"
    nameless = "python3;_start;main;[unknown]"
    file.write_text(
        f"{nameless};_PyEval_EvalFrameDefault 300\n{nameless} 50\nother;_start;tiny 4\n"
    )
    report = compose(open_material(str(file), ()))
    hot = next(part for part in report.sections if part.id == "hot").blocks
    functions = hot[1]
    assert isinstance(functions, Table)
    assert [row[4] for row in functions.rows][:2] == ["_PyEval_EvalFrameDefault", "python3"]
