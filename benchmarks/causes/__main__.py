"""Check kvtop's diagnosis of programs with known problems.

    python -m benchmarks.causes [PROGRAM ...]

Each program in programs.toml is started, kvtop attaches to its PID, and the top finding at the end
is scored. It must name the planted cause, and a healthy program must get no finding. This takes
half a minute per program and needs an otherwise idle machine.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.tables import Line, show

HERE = Path(__file__).parent
PROGRAMS = HERE / "programs"
STARTUP_SECONDS = 1.0
OTHER_TOOL_SECONDS = 5.0
"""How long py-spy and perf each profile a program, with --compare."""
MARGIN_SECONDS = 3.0
BUSY_HOST_PERCENT = 50
"""Above this background load, "waits for a CPU" is a true finding for any program."""
RUNTIMES = {
    ".py": [sys.executable],
    ".mjs": ["node"],
    ".java": ["java", "-Xmx72m"],  # a heap as small as in many containers
    ".cpp": ["g++", "-std=c++17", "-O2", "-g", "-pthread"],
}


class NotInstalledError(Exception):
    """A program cannot run because something is not installed."""


@dataclass(frozen=True)
class Program:
    """An entry of programs.toml, which describes the fields."""

    name: str
    run: str
    truth: str
    beside: tuple[str, ...] = ()
    kind: tuple[str, ...] = ()
    function: tuple[str, ...] = ()


def read_programs() -> dict[str, Program]:
    """Return all programs by name, in the order of the file."""
    table = tomllib.loads((HERE / "programs.toml").read_text())
    return {name: Program(name, **entry) for name, entry in table.items()}


def command(line: str, directory: Path) -> list[str]:
    """Return the command line for a file in programs/, compiled if needed, or for a tool."""
    file, *arguments = shlex.split(line)
    source = PROGRAMS / file
    runtime = RUNTIMES.get(source.suffix, [])
    needed = (runtime or [file])[0]
    if shutil.which(needed) is None:
        raise NotInstalledError(f"{needed} is not installed")
    if source.suffix != ".cpp":
        return [*runtime, str(source) if runtime else file, *arguments]
    binary = str(directory / source.stem)
    subprocess.run([*runtime, "-o", binary, str(source)], check=True)
    return [binary, *arguments]


@contextmanager
def started(program: Program, seconds: float) -> Iterator[subprocess.Popen[str]]:
    """Run a program and its companions, and kill all of them afterwards."""
    with ExitStack() as stack:
        # /tmp may be a tmpfs, and some programs have to wait for a real disk.
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        with ExitStack() as free:
            probes = [free.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
            port, port2 = (probe.getsockname()[1] for probe in probes)

        def start(line: str, duration: float) -> subprocess.Popen[str]:
            arguments = command(line.format(seconds=duration, port=port, port2=port2), directory)
            process = subprocess.Popen(
                arguments, cwd=directory, stdout=subprocess.PIPE, text=True, start_new_session=True
            )
            stack.callback(kill_group, process)
            time.sleep(STARTUP_SECONDS)
            return process

        for line in program.beside:
            start(line, seconds + MARGIN_SECONDS + STARTUP_SECONDS * len(program.beside))
        yield start(program.run, seconds)


def kill_group(process: subprocess.Popen[str]) -> None:
    """Kill a process and its children."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate()


def watch(pid: int, seconds: float) -> tuple[dict[str, Any] | None, float]:
    """Return kvtop's final top finding, and the seconds after which it stopped changing."""
    kvtop = [sys.executable, "-m", "kvtop", "--attach", str(pid), "--json", "--refresh", "1"]
    limit = ["timeout", str(seconds + 20)]
    started_at, stable_after, top = time.monotonic(), 0.0, None
    with subprocess.Popen(
        [*limit, *kvtop, "--duration", str(seconds)], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            finding = (json.loads(line).get("findings") or [None])[0]
            if identity(finding) != identity(top):
                stable_after = time.monotonic() - started_at
            top = finding
    return top, stable_after


def identity(finding: dict[str, Any] | None) -> tuple[object, ...] | None:
    """Return the parts of a finding that stay the same while its numbers change."""
    return None if finding is None else (finding["kind"], finding.get("function"))


def is_right(program: Program, finding: dict[str, Any] | None) -> bool:
    """Return whether a finding has the expected kind, function and, if it has one, line."""
    if not program.kind:
        return finding is None
    if finding is None or finding["kind"] not in program.kind:
        return False
    if not program.function:
        return True
    named = [name for name in program.function if re.search(rf"\b{name}\b", finding["text"])]
    line = finding.get("line")
    return any(not line or line in lines_of(program.name, name) for name in named)


def lines_of(file: str, function: str) -> range:
    """Return the line numbers of a function, based on its indentation."""
    lines = (PROGRAMS / file).read_text().splitlines()
    definition = re.compile(rf"^[^;]*\b{function}\(.*[:{{]$")
    start = next(index for index, text in enumerate(lines) if definition.search(text))

    def indent(text: str) -> int:
        return len(text) - len(text.lstrip())

    for index in range(start + 1, len(lines)):
        if lines[index].strip() and indent(lines[index]) <= indent(lines[start]):
            return range(start + 1, index + 1)
    return range(start + 1, len(lines) + 1)


def run_other_profilers(pid: int) -> Line:
    """Return the hottest function according to py-spy and to perf."""
    with tempfile.TemporaryDirectory() as directory:
        stacks, data = Path(directory, "stacks"), Path(directory, "perf.data")
        spy = [Path(sys.executable).with_name("py-spy"), "record", "-f", "raw", "-o", stacks]
        subprocess.run([*spy, "-d", f"{OTHER_TOOL_SECONDS:g}", "-p", str(pid)], capture_output=True)
        record = f"perf record -F 99 -o {data} -p {pid} -- sleep {OTHER_TOOL_SECONDS}"
        subprocess.run(record.split(), capture_output=True)
        report = f"perf report --stdio -F overhead,sym -i {data}"
        text = subprocess.run(report.split(), capture_output=True, text=True).stdout
        leaves: Counter[str] = Counter()
        for line in stacks.read_text().splitlines() if stacks.exists() else ():
            stack, _, count = line.rpartition(" ")
            leaves[stack.rpartition(";")[2]] += int(count)
    py_spy_top = [f"{100 * n / leaves.total():.0f}% {leaf}" for leaf, n in leaves.most_common(1)]
    perf_top = [" ".join(line.split()) for line in text.splitlines() if re.match(r" +\d", line)]
    return {"py-spy": (py_spy_top or ["-"])[0], "perf": (perf_top or ["-"])[0]}


def measure(program: Program, seconds: float, compare: bool) -> Line:
    """Diagnose one program and return its row of the table."""
    busy = psutil.cpu_percent(interval=STARTUP_SECONDS)
    lifetime = STARTUP_SECONDS + seconds + MARGIN_SECONDS
    if compare:
        lifetime += 3 * OTHER_TOOL_SECONDS
    with started(program, lifetime) as process:
        finding, stable_after = watch(process.pid, seconds)
        beside = run_other_profilers(process.pid) if compare else {}
        clocks = ""
        with suppress(subprocess.TimeoutExpired):  # redis-server never ends
            clocks = process.communicate(timeout=3 * OTHER_TOOL_SECONDS)[0].strip()
    right = "yes" if is_right(program, finding) else "NO"
    if right == "NO" and finding and finding["kind"] == "cpu-wait" and busy > BUSY_HOST_PERCENT:
        right = "busy"  # The finding is true: other processes used the CPUs.
    return {
        "program": program.name,
        "expected": " ".join([*program.kind[:1], *program.function[:1]]) or "nothing",
        "kvtop": finding["text"] if finding else "nothing",
        "right": right,
        "after_s": stable_after,
        **beside,
        "own_clocks": clocks,
        "background_CPU_%": busy,
    }


def main() -> None:
    """Print a row for each program as it finishes, then a summary."""
    programs = read_programs()
    parser = argparse.ArgumentParser(description="Does kvtop say why a program is slow?")
    parser.add_argument("programs", nargs="*", metavar="PROGRAM", help="default: all")
    parser.add_argument("--seconds", type=float, default=30, help="per program (default 30)")
    parser.add_argument("--compare", action="store_true", help="also run py-spy and perf")
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    options = parser.parse_args()
    if unknown := set(options.programs) - set(programs):
        parser.error(f"no such program: {', '.join(unknown)}; choose from {', '.join(programs)}")
    verdicts: dict[str, list[str]] = {"planted": [], "healthy": []}
    skipped = []

    def rows() -> Iterator[Line]:
        for name in options.programs or programs:
            try:
                row = measure(programs[name], options.seconds, options.compare)
            except NotInstalledError as error:
                skipped.append(f"{name}: {error}")
                continue
            verdicts["planted" if programs[name].kind else "healthy"].append(str(row["right"]))
            yield row

    show("Does kvtop name the cause?", rows(), options.json)
    print(file=sys.stderr)
    for group, outcomes in verdicts.items():
        scored = len(outcomes) - outcomes.count("busy")
        if scored:
            correct = outcomes.count("yes")
            print(
                f"{group}: {correct} of {scored} correct, {correct / scored:.0%}", file=sys.stderr
            )
    if busy := sum(outcomes.count("busy") for outcomes in verdicts.values()):
        print(f"not scored, because the host was busy: {busy}", file=sys.stderr)
    for line in skipped:
        print(f"skipped {line}", file=sys.stderr)


if __name__ == "__main__":
    main()
