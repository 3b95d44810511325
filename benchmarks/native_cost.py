"""Compares the dashboard's CPU time with that of another kvtop, on a flat profile of C++.

    python -m benchmarks.native_cost [--rounds 3] [--settle 12] [--seconds 18] OTHER_KVTOP

The target parses, copies and prints nested JSON with nlohmann/json. Its stacks are deep, mostly
inlined, and rarely the same twice, which is the worst case for lines on every frame. Both
dashboards watch it at the same time, and their helpers count. Run it as root on an idle machine.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
from pathlib import Path

from benchmarks.tables import Line, show
from benchmarks.targets import running
from benchmarks.terminal_run import KVTOP, TerminalRun, compile_kvtop, read_all

SOURCE = """
#include <nlohmann/json.hpp>
using nlohmann::json;
static json document(int depth) {
    if (depth == 0) return rand() % 2 ? json(rand() / 7.0) : json(std::to_string(rand()));
    json parent = rand() % 2 ? json::array() : json::object();
    for (int child = 0; child < 3; child++)
        if (parent.is_array()) parent.push_back(document(depth - 1));
        else parent["key" + std::to_string(child)] = document(depth - 1);
    return parent;
}
int main() {
    for (;;) {
        json original = document(5), copy = original;
        if (json::parse(copy.dump()) != json::from_cbor(json::to_cbor(original))) return 1;
    }
}
"""


def build_target(directory: Path) -> Path:
    """Compile the target, and return its path."""
    program = directory / "documents"
    program.with_suffix(".cpp").write_text(SOURCE)
    subprocess.run(["g++", "-O2", "-g", "-o", program, f"{program}.cpp"], check=True)
    return program


def measure(program: Path, other: str, settle: float, seconds: float) -> Line:
    """Return the CPU time of both dashboards, in percent of one core."""
    with (
        running([str(program)]) as pid,
        TerminalRun([*KVTOP, str(pid)]) as this_run,
        TerminalRun([other, str(pid)]) as other_run,
    ):
        read_all([this_run, other_run], settle)
        this_before, other_before = this_run.cpu_seconds(), other_run.cpu_seconds()
        read_all([this_run, other_run], seconds)
        this_cpu = this_run.cpu_seconds() - this_before
        other_cpu = other_run.cpu_seconds() - other_before
    return {
        "this_kvtop_(%)": 100 * this_cpu / seconds,
        "the_other_(%)": 100 * other_cpu / seconds,
        "ratio": this_cpu / other_cpu,
    }


def main() -> None:
    """Build the target, and print a row for each round."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", metavar="OTHER_KVTOP")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--settle", type=float, default=12)
    parser.add_argument("--seconds", type=float, default=18)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    compile_kvtop()
    with tempfile.TemporaryDirectory() as directory:
        program = build_target(Path(directory))
        times = options.settle, options.seconds
        rows = (measure(program, options.other, *times) for _ in range(options.rounds))
        show("The dashboard's CPU time on optimized C++", rows, options.json)


if __name__ == "__main__":
    main()
