"""What a new user does first, in a real terminal. ``make test`` runs these on any machine.

They use perf where it works. Where it does not, kvtop reads the stacks of Python itself.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.collectors.helpers import KVTOP, processes, read_line
from tests.e2e.terminal import Terminal

pytestmark = pytest.mark.live


LEADER = r"★ +(node\d) +leader"
SVG_FILE = r"kvtop-\d{8}-\d{6}\.svg"
BUSY_PROGRAM = """
import ctypes

# With Yama, as on Ubuntu, an ordinary user may otherwise read only their own children's memory.
PR_SET_PTRACER, PR_SET_PTRACER_ANY = 0x59616D61, ctypes.c_ulong(-1)
ctypes.CDLL(None).prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY)

def count_stock():
    print(flush=True)
    while True:
        pass

count_stock()
"""


def test_a_new_user_kills_the_leader_opens_source_and_saves_the_svg(tmp_path: Path) -> None:
    with Terminal([*KVTOP, "--rate", "500"], 120, 40, tmp_path) as terminal:
        leader = terminal.wait_for(LEADER)[1]
        terminal.wait_for(rf"Throughput ─+ [1-9][\d,]* ops/s[\s\S]*{leader}:  x kill")

        terminal.keys("x")
        new_leader = terminal.wait_for(r"(node\d) elected \(term \d+\) after")[1]
        assert new_leader != leader
        terminal.wait_for(rf"{leader} +down")

        terminal.wait_for(r"\d% .*\.py")
        terminal.keys("2", "Enter")
        terminal.wait_for(r"caller[\s\S]*Source")
        terminal.keys("Escape")
        terminal.wait_for("2 perf top")

        terminal.keys("s")
        saved = terminal.wait_for(SVG_FILE)[0]
        terminal.keys("q")
        assert terminal.wait_exit() == 0
        terminal.wait_for("kvtop: saved /")
    assert "<svg" in (tmp_path / saved).read_text()[:2000]


def test_a_snapshot_of_a_running_program_is_saved_with_its_hot_function(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(BUSY_PROGRAM)
    with processes([sys.executable, "shop.py"], cwd=tmp_path) as (program,):
        read_line(program)
        with Terminal([*KVTOP, "--attach", str(program.pid)], 80, 24, tmp_path) as terminal:
            terminal.wait_for(r"2 perf top[\s\S]*\d% .*count_stock")

            terminal.keys("f")
            terminal.wait_for(r"Flamegraph .*snapshot[\s\S]*count_stock")

            terminal.keys("s")
            saved = terminal.wait_for(SVG_FILE)[0]
            terminal.keys("q")
            assert terminal.wait_exit() == 0
        assert program.poll() is None
    assert "count_stock" in (tmp_path / saved).read_text()
