"""A user's whole journey in a real terminal, against real perf and a real cluster."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.collectors.helpers import KVTOP
from tests.e2e.terminal import Terminal

pytestmark = pytest.mark.e2e


LEADER = r"★ +(node\d) +leader"


@pytest.mark.gate
def test_a_new_user_kills_the_leader_opens_source_and_saves_the_svg(tmp_path: Path) -> None:
    with Terminal([*KVTOP, "--rate", "500"], 120, 40, tmp_path) as terminal:
        leader = terminal.wait_for(LEADER)[1]
        terminal.wait_for(rf"{leader}:  x kill[\s\S]* [1-9][\d,]* ops/s")

        terminal.keys("x")
        new_leader = terminal.wait_for(r"(node\d) elected \(term \d+\) after")[1]
        assert new_leader != leader
        terminal.wait_for(rf"{leader} +down")

        terminal.wait_for(r"\d% .*\.py")
        terminal.keys("4", "Enter")
        terminal.wait_for(r"caller[\s\S]*Source")
        terminal.keys("Escape")
        terminal.wait_for("4 perf top")

        terminal.keys("s")
        saved = terminal.wait_for(r"kvtop-\d{8}-\d{6}\.svg")[0]
        terminal.keys("q")
        assert terminal.wait_exit() == 0
        terminal.wait_for("kvtop: saved /")
    assert "<svg" in (tmp_path / saved).read_text()[:2000]


@pytest.mark.slow
def test_a_lost_quorum_is_shown_until_it_is_restored(tmp_path: Path) -> None:
    with Terminal([*KVTOP, "--rate", "200"], 80, 24, tmp_path) as terminal:
        terminal.wait_for(LEADER)
        terminal.keys("Tab", "Home", "x")
        terminal.wait_for(r"node0 +down")

        terminal.keys("Down", "p")
        terminal.wait_for("NO QUORUM: node0 killed, node1 paused")
        terminal.wait_for(" 0 ops/s")

        terminal.keys("p")
        terminal.wait_for(r"quorum 2/3[\s\S]* [1-9][\d,]* ops/s")
        assert "NO QUORUM" not in terminal.text()


def test_perf_reads_the_files_that_were_saved(tmp_path: Path) -> None:
    with Terminal([*KVTOP, "--rate", "500"], 120, 40, tmp_path) as terminal:
        terminal.wait_for(r"\d% .*\.py")
        terminal.keys("S")
        terminal.wait_for(r"kvtop-\d{8}-\d{6}\b")
    (directory,) = tmp_path.glob("kvtop-*")

    # Inlined calls would ask addr2line for every address: over a minute with perf 6.12.
    command = ["perf", "report", "-i", "perf.data", "--stdio", "--no-children", "--no-inline"]
    report = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60)

    saved = {path.name for path in directory.iterdir()}
    assert {"perf.data", "perf.unfold", "perf.folded", "perf.svg"} <= saved
    assert "Overhead" in report.stdout
