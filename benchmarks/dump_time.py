"""Measures how long ``kvtop dump`` takes in each language, and ``py-spy dump`` for Python.

    python -m benchmarks.dump_time [--rounds 5] [LANGUAGE ...]

Each program waits in the function ``stuck``, in 20 threads or tasks where the language has them.
Run it as an ordinary user too.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.tables import Line, show
from benchmarks.targets import running
from benchmarks.terminal_run import KVTOP, compile_kvtop

_SECONDS_TO_START = 2.0
PY_SPY = str(Path(sys.executable).with_name("py-spy"))


class Program(NamedTuple):
    """A source file, and the command that runs it or, with ``is_compiled``, builds it."""

    command: Sequence[str]
    file: str
    source: str
    is_compiled: bool = False


PYTHON = """import threading, time
def stuck(): time.sleep(600)
for _ in range(19): threading.Thread(target=stuck).start()
stuck()
"""
ASYNCIO = """import asyncio
async def stuck(): await asyncio.sleep(600)
async def main(): await asyncio.gather(*[stuck() for _ in range(20)])
asyncio.run(main())
"""
JAVA = """public class Main {
  static void stuck() { java.util.concurrent.locks.LockSupport.parkNanos(600_000_000_000L); }
  public static void main(String[] arguments) {
    for (int n = 0; n < 20; n++) new Thread(Main::stuck).start();
  }
}"""
NODE = """function stuck() { Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 600000); }
stuck();"""
GO = """package main
import "time"
func stuck() { time.Sleep(600 * time.Second) }
func main() { for n := 0; n < 19; n++ { go stuck() }; stuck() }"""
PHP = "<?php function stuck() { sleep(600); } stuck();"
RUBY = "def stuck = sleep(600)\n19.times { Thread.new { stuck } }\nstuck"
CPP = """#include <thread>
#include <unistd.h>
void stuck() { sleep(600); }
int main() { for (int n = 0; n < 19; n++) std::thread(stuck).detach(); stuck(); }"""
RUST = """fn stuck() { std::thread::sleep(std::time::Duration::from_secs(600)); }
fn main() { for _ in 0..19 { std::thread::spawn(stuck); } stuck(); }"""
PROGRAMS = {
    "python": Program([sys.executable], "main.py", PYTHON),
    "asyncio": Program([sys.executable], "main.py", ASYNCIO),
    "java": Program(["java"], "Main.java", JAVA),
    "node": Program(["node"], "main.js", NODE),
    "go": Program(["go", "build"], "main.go", GO, is_compiled=True),
    "php": Program(["php"], "main.php", PHP),
    "ruby": Program(["ruby"], "main.rb", RUBY),
    "c++": Program(["g++", "-g", "-pthread"], "main.cpp", CPP, is_compiled=True),
    "rust": Program(["rustc", "-g"], "main.rs", RUST, is_compiled=True),
}


def time_dumps(command: Sequence[str], rounds: int) -> str:
    """Return the median and the longest time. Exits if a dump lacks the function."""
    seconds = []
    for _ in range(rounds):
        started_at = time.monotonic()
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        seconds.append(time.monotonic() - started_at)
        if "stuck" not in result.stdout:
            raise SystemExit(f"{command} missed the function:\n{result.stdout}{result.stderr}")
    return f"{statistics.median(seconds):.2f} s ({max(seconds):.2f})"


def prepare(program: Program, directory: Path) -> list[str]:
    """Return the command that starts a program."""
    source, binary = str(directory / program.file), str(directory / "main")
    Path(source).write_text(program.source)
    if not program.is_compiled:
        return [*program.command, source]
    subprocess.run([*program.command, "-o", binary, source], check=True)
    return [binary]


def measure_all(languages: Sequence[str], rounds: int) -> Iterator[Line]:
    """Yield a row for each language that is installed."""
    for language in languages:
        program = PROGRAMS[language]
        if shutil.which(program.command[0]) is None:
            continue
        with tempfile.TemporaryDirectory() as path, running(prepare(program, Path(path))) as pid:
            time.sleep(_SECONDS_TO_START)
            py_spy = [PY_SPY, "dump", "--nonblocking", "--pid", str(pid)]
            has_peer = language == "python" and shutil.which(PY_SPY) is not None
            yield {
                "program": language,
                "kvtop_dump": time_dumps([*KVTOP, "dump", str(pid)], rounds),
                "py-spy_dump": time_dumps(py_spy, rounds) if has_peer else "",
            }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("languages", nargs="*", metavar="LANGUAGE", default=list(PROGRAMS))
    options = parser.parse_args()
    compile_kvtop()
    rows = measure_all(options.languages, options.rounds)
    show("The median time of a dump, and the longest", rows, as_json=False)


if __name__ == "__main__":
    main()
