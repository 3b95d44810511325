"""Tests loading a long recording: the progress bar, and the work that is skipped."""

from __future__ import annotations

import asyncio
import re
import sys
import threading
from math import inf
from pathlib import Path
from queue import SimpleQueue
from unittest.mock import patch

import pytest

from benchmarks.peers.recordings import stretch
from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.selection import MIN_BATCHES
from kvtop.cli.main import main
from kvtop.commands.open_file.loading import loading
from kvtop.config.settings import Config
from kvtop.diagnosis.program import ProgramAnalyzer
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.session.replay import ReplaySession

pytestmark = pytest.mark.live

SHORT_RECORDING = Path(__file__).parents[3] / "corpus/recordings/ok-django.kvtop"


def on_terminal(monkeypatch: pytest.MonkeyPatch, seconds_until_bar: float) -> SimpleQueue[str]:
    """Return the lines that are drawn."""
    lines = SimpleQueue[str]()
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr("kvtop.commands.open_file.loading.SECONDS_UNTIL_BAR", seconds_until_bar)
    monkeypatch.setattr("kvtop.commands.open_file.loading.show_status", lines.put)
    return lines


def test_the_bar_follows_the_reading(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    stretch(SHORT_RECORDING, tmp_path / "long.kvtop", 30)  # The short one is read in one piece.
    lines, recording = on_terminal(monkeypatch, 0), Recording.open(tmp_path / "long.kvtop")
    next(recording.events())

    with loading(recording):
        assert re.match(r"kvtop: \[#+ +\] reading", lines.get(timeout=60))


def test_a_query_erases_its_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = on_terminal(monkeypatch, 0)

    assert main([str(SHORT_RECORDING), "--json"]) == 0

    assert [lines.get() for _ in range(lines.qsize())][-1:] == [""]


def test_a_short_wait_has_no_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = on_terminal(monkeypatch, threading.TIMEOUT_MAX / 2)

    assert main([str(SHORT_RECORDING), "--json"]) == 0

    assert lines.empty()


def test_a_pipe_gets_no_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = on_terminal(monkeypatch, 0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: False)

    assert main([str(SHORT_RECORDING), "--json"]) == 0

    assert lines.empty()


@pytest.mark.slow
def test_a_query_diagnoses_once_and_examines_only_some_reports(tmp_path: Path) -> None:
    stretch(SHORT_RECORDING, tmp_path / "long.kvtop", 160)

    with (
        patch.object(
            ProgramAnalyzer, "analyze", autospec=True, side_effect=ProgramAnalyzer.analyze
        ) as analyze,
        patch.object(
            Attributor, "requests", autospec=True, side_effect=Attributor.requests
        ) as examine,
    ):
        assert main([str(tmp_path / "long.kvtop"), "--json"]) == 0

    assert analyze.call_count == 1
    assert MIN_BATCHES <= examine.call_count < 80  # of 120


def test_the_routes_of_the_first_screen_need_no_second_diagnosis() -> None:
    session = ReplaySession(Config(), Recording.open(SHORT_RECORDING), start=inf)
    asyncio.run(session.start())

    with patch.object(ProgramAnalyzer, "analyze") as analyze:
        assert session.traffic(WHOLE_RUN.limited_to(session.whole_run)) is not None

    analyze.assert_not_called()
