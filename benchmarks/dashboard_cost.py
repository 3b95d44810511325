"""Compares the dashboard's CPU time with that of another kvtop, such as the previous release.

    python -m benchmarks.dashboard_cost [--target NAME] [--rounds 3] [--seconds 18] OTHER_KVTOP

Both dashboards run at the same time, and their helpers count. They watch the same program, except
that each starts its own demo. Run it as root on an idle machine.

The target ``cpp`` parses, copies and prints nested JSON with nlohmann/json. Its stacks are deep,
mostly inlined, and rarely the same twice, which is the worst case for lines on every frame.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.peers.dashboards import UNTIL_STOPPED_SECONDS
from benchmarks.peers.profiled import busy_program
from benchmarks.tables import Line, show
from benchmarks.targets import redis_server, running, saturating_load
from benchmarks.terminal_run import KVTOP, TerminalRun, compile_kvtop, read_all

TARGETS = "cpp", "python", "redis", "demo"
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


@contextmanager
def started(target: str) -> Iterator[list[str]]:
    """Run one of the `TARGETS` within the block, and yield kvtop's arguments for that target."""
    if target == "demo":
        yield []
    elif target == "redis":
        with redis_server() as server, running(saturating_load(server)):
            yield [str(server.pid)]
    elif target == "python":
        with busy_program("Python", UNTIL_STOPPED_SECONDS) as command, running(command) as pid:
            yield [str(pid)]
    else:
        with (
            tempfile.TemporaryDirectory() as directory,
            running([str(build_target(Path(directory)))]) as pid,
        ):
            yield [str(pid)]


def measure(arguments: list[str], other: str, settle: float, seconds: float) -> Line:
    """Return the CPU time of both dashboards, in percent of one core."""
    with (
        TerminalRun([*KVTOP, *arguments]) as this_run,
        TerminalRun([other, *arguments]) as other_run,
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
    """Start the target, and print a row for each round."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", metavar="OTHER_KVTOP")
    parser.add_argument("--target", choices=TARGETS, default="cpp")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--settle", type=float, default=12)
    parser.add_argument("--seconds", type=float, default=18)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    compile_kvtop()
    with started(options.target) as arguments:
        times = options.settle, options.seconds
        rows = (measure(arguments, options.other, *times) for _ in range(options.rounds))
        show(f"The dashboard's CPU time on the target {options.target}", rows, options.json)


if __name__ == "__main__":
    main()
