"""``kvtop --once -- COMMAND`` names the Python functions of short runs and of their children."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.collectors.helpers import kvtop
from tests.environment import needs_perf

pytestmark = [pytest.mark.live, needs_perf]

TWO_PHASES_IN_A_CHILD = """
import os, time
def burn(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        sum(range(10_000))
def first_phase(): burn(0.5)
def second_phase(): burn(0.5)
if os.fork():
    os.wait()
else:
    first_phase()
    second_phase()
"""


@pytest.mark.alone
def test_both_halves_of_a_one_second_child_get_their_share(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(TWO_PHASES_IN_A_CHILD)

    result = kvtop("--once", "--json", "--full", "--", sys.executable, tmp_path / "job.py")

    profile = json.loads(result.stdout)["profile"]
    shares = {function["symbol"]: function["total_percent"] for function in profile["functions"]}
    assert shares["first_phase"] == pytest.approx(50, abs=20)
    assert shares["second_phase"] == pytest.approx(50, abs=20)
    assert profile["mixed_stack_percent"] + profile["runtime_sampled_percent"] > 50
