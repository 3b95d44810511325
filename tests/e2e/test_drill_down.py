"""In a real terminal: the mouse on the flamegraph, callers and callees, samples per source line."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.collectors.helpers import processes
from tests.e2e.terminal import Terminal
from tests.environment import needs_perf, tool

pytestmark = pytest.mark.live

PROGRAM = """
#include <stdint.h>
#include <time.h>
static volatile uint64_t sink;
__attribute__((noinline)) void divide(uint64_t n) {
    for (uint64_t i = 0; i < n; i++)
        sink += sink / (i | 3) / (sink | 5) / (i | 7) / (sink | 9) / (i | 11); /* the hot line */
}
__attribute__((noinline)) void left(void) { divide(30000); sink++; }
__attribute__((noinline)) void right(void) { divide(60000); sink++; }
int main(void) {
    for (time_t end = time(0) + 120; time(0) < end; sink++) { left(); right(); }
}
"""


@pytest.fixture
def process(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    compiler = "gcc"
    tool(compiler).require()
    source, program = tmp_path / "divide.c", tmp_path / "divide"
    source.write_text(PROGRAM)
    flags = ["-O0", "-g"]
    subprocess.run([compiler, *flags, "-o", program, source], check=True)
    with processes([program]) as (process,):
        yield process


@pytest.mark.slow
@needs_perf
def test_a_user_drills_down_from_the_flamegraph_to_the_hot_instruction(
    process: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    kvtop = [sys.executable, "-m", "kvtop", "--attach", str(process.pid)]
    with Terminal(kvtop, 120, 40, tmp_path) as terminal:
        terminal.wait_for(r"\d% .*divide")
        terminal.keys("f", "L")
        terminal.wait_for(r"\A[^\n]*Flamegraph · CPU[\s\S]*left +\S* ?right")
        # With only a few samples, frames move under the pointer, and shares are shown as counts.
        terminal.wait_for(r"all · ([3-9]\d\d|\d,\d{3}) samples")

        # Hovering shows a frame's details. A click zooms in, and a second click zooms out.
        lines = terminal.text().splitlines()
        row = next(n for n, line in enumerate(lines) if re.search(r"left .*right", line))
        column = lines[row].index("right") + 10  # The frame shifts with every sample.
        terminal.mouse(column, row, button=35)
        terminal.wait_for(r"right  total \d")
        terminal.mouse(column, row)
        terminal.wait_for("esc zoom out")
        terminal.wait_for(rf"\A(?:[^\n]*\n){{{row}}}[^\n]{{0,4}}right(?![^\n]*left)")
        terminal.mouse(column + 10, row)  # In the same cell, it would be a double click.
        terminal.wait_for(r"left +\S* ?right")

        # Open the hottest function, its main caller, and then its annotated source.
        terminal.keys("Escape")
        terminal.wait_for("2 perf top")
        terminal.keys("2", "Enter")
        terminal.wait_for(r"\d%  right[\s\S]*\d%  left")
        terminal.keys("Enter")
        terminal.wait_for(r"100\.0%  main")
        terminal.keys("Escape")
        match = terminal.wait_for(r"▶ +\d+\.\d% +(\d+\.\d)% +\d+ +7  .*i \| 11")
        assert float(match[1]) >= 90
        terminal.wait_for("i disassembly")  # The instructions arrive after the lines.
        terminal.keys("i")
        terminal.wait_for(r"▶ +\d+\.\d% +\d+ +[0-9a-f]+  \w+")
        terminal.keys("s")
        terminal.wait_for("Saved")
        terminal.keys("q")
        assert terminal.wait_exit() == 0
        assert "kvtop: saved /" in terminal.text()
