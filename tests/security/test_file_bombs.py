"""A small hostile file is read, or refused with one error, within bounded CPU time and memory."""

from __future__ import annotations

import gzip
import sys
from pathlib import Path

import pytest

from kvtop.formats.recording.reader import Recording
from kvtop.model.events import FunctionSource
from tests.e2e.terminal import Terminal
from tests.security.hostile_files import CAUGHT_BY_BUDGET, CAUGHT_BY_READERS
from tests.security.measured import MB, Result, run_kvtop

pytestmark = pytest.mark.live

MAX_BYTES = 500 * MB
SHORT_BUDGET = "from kvtop.util import budget; budget.BASE_CPU_SECONDS = 1.0"
"""Keeps the tests quick."""
OVER_BUDGET = "too much for its size"


def hostile_file(directory: Path, name: str) -> Path:
    path = directory / name
    path.write_bytes((CAUGHT_BY_READERS | CAUGHT_BY_BUDGET)[name]())
    return path


def assert_over_budget(result: Result) -> None:
    assert result.code == 2
    (error,) = result.stderr.splitlines()
    assert OVER_BUDGET in error
    assert result.peak_bytes < MAX_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("name", CAUGHT_BY_READERS)
def test_readers_handle_the_file_within_the_budget(name: str, tmp_path: Path) -> None:
    result = run_kvtop("report", hostile_file(tmp_path, name), "-o", "-")

    assert result.code in (0, 2)
    assert all(line.startswith("kvtop: ") for line in result.stderr.splitlines())
    assert OVER_BUDGET not in result.stderr
    assert "bug" not in result.stderr
    assert result.peak_bytes < MAX_BYTES


@pytest.mark.parametrize("name", CAUGHT_BY_BUDGET)
@pytest.mark.alone
def test_report_stops_at_the_budget(name: str, tmp_path: Path) -> None:
    path = hostile_file(tmp_path, name)

    assert_over_budget(run_kvtop("report", path, "-o", "-", setup=SHORT_BUDGET))


@pytest.mark.slow
def test_memory_is_limited_inside_one_call_into_c(tmp_path: Path) -> None:
    result = run_kvtop("flame", hostile_file(tmp_path, "objects.speedscope.json.gz"))

    assert_over_budget(result)
    assert "MB of memory" in result.stderr


@pytest.mark.slow
def test_diff_stops_at_the_budget(tmp_path: Path) -> None:
    path = hostile_file(tmp_path, "empty-samples.pb.gz")

    assert_over_budget(run_kvtop("diff", path, path, setup=SHORT_BUDGET))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["empty-samples.pb.gz", "backwards.kvtop"])
def test_standard_input_has_the_same_budget(name: str) -> None:
    assert_over_budget(run_kvtop("flame", stdin=CAUGHT_BY_BUDGET[name](), setup=SHORT_BUDGET))


def in_terminal(directory: Path, setup: str, *arguments: str) -> Terminal:
    code = f"{setup}\nimport sys; from kvtop.__main__ import main; sys.exit(main())"
    return Terminal([sys.executable, "-P", "-c", code, *arguments], 200, 40, directory)


@pytest.mark.parametrize("name", ["empty-samples.pb.gz", "backwards.kvtop"])
def test_screens_stop_loading_at_the_budget(name: str, tmp_path: Path) -> None:
    hostile_file(tmp_path, name)

    with in_terminal(tmp_path, SHORT_BUDGET, name) as terminal:
        assert terminal.wait_exit() == 2
        terminal.wait_for(OVER_BUDGET)


@pytest.mark.slow
def test_a_frozen_screen_exits_and_restores_the_terminal(tmp_path: Path) -> None:
    (tmp_path / "a.folded").write_text("main;work 1\n")
    freeze_on_help = (
        "import itertools; from kvtop.app.base import ScreenApp\n"
        "ScreenApp.action_help = lambda self: [0 for _ in itertools.count() if False]"
    )

    with in_terminal(tmp_path, freeze_on_help, "a.folded") as terminal:
        terminal.wait_for("work")
        terminal.keys("?")

        assert terminal.wait_exit() == 2
        terminal.wait_for(OVER_BUDGET)
        assert len(terminal.text().strip().splitlines()) == 1


@pytest.mark.slow
def test_the_budget_grows_with_an_honest_file(tmp_path: Path) -> None:
    path = tmp_path / "large.folded"
    path.write_text("".join(f"main;function_{n:050} 1\n" for n in range(20_000)))
    no_base = "from kvtop.util import budget; budget.BASE_CPU_SECONDS = 0.1"

    assert run_kvtop("flame", path, setup=no_base).code == 0


@pytest.mark.slow
def test_no_limits_reads_a_file_that_expands_too_much() -> None:
    line = b"main;" + b"f" * 10_000 + b" 1\n"
    data = gzip.compress(line * 2000)

    refused = run_kvtop("flame", "--format", "folded", stdin=data)
    trusted = run_kvtop("flame", "--format", "folded", "--no-limits", stdin=data)

    assert "--no-limits" in refused.stderr
    assert trusted.stdout.endswith(" 2000\n")


def test_an_absurd_line_number_never_reaches_the_source_view(tmp_path: Path) -> None:
    recording = Recording.open(hostile_file(tmp_path, "line-number.kvtop"))

    assert not any(isinstance(event, FunctionSource) for event in recording.events())
    assert recording.skipped == 1


def test_an_unexpected_error_while_reading_exits_with_2() -> None:
    broken_reader = "from kvtop.commands import flame; flame.load_input = lambda *_, **__: 1 / 0"

    result = run_kvtop("flame", setup=broken_reader)

    assert result.code == 2
    assert "the input is corrupt, or kvtop has a bug: ZeroDivisionError" in result.stderr
