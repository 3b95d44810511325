"""Real profiles of a program with planted work: the slower function is found, noise is not."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from kvtop.linux.permissions import call_graph_options
from tests.collectors.helpers import compiled, kvtop

pytestmark = pytest.mark.e2e
ROUNDS = 15_000  # over a thousand samples on a fast machine too, or chance would decide


@pytest.fixture(scope="module")
def profiles(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """perf.data of the same work twice, and of two thirds more in encode."""
    directory = tmp_path_factory.mktemp("planted")
    program = compiled(directory, "planted.c")
    result = {}
    for name, percent in (("one", 0), ("two", 0), ("slow", 66)):
        result[name] = directory / f"{name}.data"
        perf = ["perf", "record", "-qB", "-e", "cpu-clock:u", "-F", "999", "-o", result[name]]
        perf += call_graph_options("fp")
        subprocess.run([*perf, program, str(ROUNDS), str(percent)], check=True, timeout=60)
    return result


def diff(*argv: str | Path) -> tuple[int, dict[str, Any]]:
    done = kvtop("diff", *argv, "--format", "json")
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def test_planted_work_is_named(profiles: dict[str, Path]) -> None:
    code, result = diff(profiles["one"], profiles["slow"], "--fail-on", "self:encode>2pp")
    assert code == 1
    # 49.8 of 119.8 instead of 30 of 100.
    assert result["conditions"][0]["change"] == pytest.approx(49.8 / 119.8 - 0.3, abs=0.05)
    assert result["headline"].startswith("encode uses ")
    grown = [
        function["symbol"]
        for function in result["functions"]
        if function["self"]["significant"]
        and function["self"]["after_share"] > function["self"]["before_share"]
    ]
    assert grown == ["encode"]


def test_the_same_work_holds(profiles: dict[str, Path]) -> None:
    argv = [part for f in ("apply", "encode", "insert") for part in ("--fail-on", f"self:{f}>6pp")]
    code, _ = diff(profiles["one"], profiles["two"], *argv)
    assert code == 0
