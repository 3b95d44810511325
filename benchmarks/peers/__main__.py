"""Prints a table of BENCHMARKS.md: kvtop against perf, py-spy, inferno and etcd.

    python -m benchmarks.peers [ROW ...]

It takes about 20 minutes. Run it as root, from the root of the checkout, on an idle machine.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.peers import dashboards, recordings, short_commands
from benchmarks.peers.commands import short_command
from benchmarks.peers.datasette import datasette_under_wrk
from benchmarks.peers.files import SAMPLES, files
from benchmarks.peers.store import store_against_etcd
from benchmarks.tables import Line, show
from benchmarks.terminal_run import compile_kvtop

ROW_NAMES = (
    *("c", "python", "redis", "idle", "demo", "datasette", "c-command", "python-command"),
    *("files", "recording", "diff", "help", "kv", "store"),
)


class Measurement(NamedTuple):
    """A function that measures some rows of the table, and the programs that it needs."""

    run: Callable[[], Iterable[Line]]
    programs: tuple[str, ...]


def plan(options: argparse.Namespace) -> list[Measurement]:
    """Return the measurements that the command line asks for."""
    period = dashboards.Period(options.settle, options.seconds)
    command = partial(short_command, seconds=options.turn, rounds=options.rounds)
    store = partial(store_against_etcd, options.turn / 2, options.rounds)
    short_period = period._replace(seconds=options.seconds / 4)
    datasette = partial(datasette_under_wrk, short_period, options.rounds)
    kv = partial(short_commands.kv_against_etcdctl, options.keys, options.rounds)
    redis = "redis-server", "redis-benchmark"
    measurements = {
        "c": Measurement(partial(dashboards.c_program, period), ("perf", "cc")),
        "python": Measurement(partial(dashboards.python_program, period), ("perf", "py-spy")),
        "redis": Measurement(partial(dashboards.saturated_redis, period), ("perf", *redis)),
        "idle": Measurement(partial(dashboards.idle_processes, period), ("perf",)),
        "demo": Measurement(partial(dashboards.demo, period), ("perf",)),
        "datasette": Measurement(datasette, ("perf", "datasette", "wrk")),
        "c-command": Measurement(partial(command, "C"), ("perf", "cc")),
        "python-command": Measurement(partial(command, "Python"), ("perf", "py-spy")),
        "files": Measurement(
            partial(files, options.samples or SAMPLES, options.rounds),
            ("perf", "etcd", "flamegraph", "go"),
        ),
        "recording": Measurement(partial(recordings.one_recording, options.rounds), ()),
        "diff": Measurement(partial(recordings.diffs, options.rounds), ()),
        "help": Measurement(partial(short_commands.help_and_version, options.rounds), ("perf",)),
        "kv": Measurement(kv, ("etcd", "etcdctl")),
        "store": Measurement(store, ("etcd",)),
    }
    return [measurements[name] for name in options.rows or ROW_NAMES]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(ROW_NAMES))
    parser.add_argument("--settle", type=float, default=10.0, help="seconds of a dashboard's start")
    parser.add_argument("--seconds", type=float, default=35.0, help="how long to measure it then")
    parser.add_argument(
        "--turn", type=float, default=2.0, help="seconds of a command; a store's turn takes half"
    )
    parser.add_argument("--rounds", type=int, default=3, help="turns of each command and store")
    parser.add_argument("--keys", type=int, default=500_000, help="keys of the large scan")
    parser.add_argument(
        "--samples", type=int, action="append", help="size of a perf.data; repeatable"
    )
    options = parser.parse_args()
    if unknown := set(options.rows) - set(ROW_NAMES):
        parser.error(f"unknown row {', '.join(sorted(unknown))}; choose {', '.join(ROW_NAMES)}")
    os.environ["PATH"] += f"{os.pathsep}{Path(sys.executable).parent}"  # py-spy, datasette
    measurements = plan(options)
    programs = {program for measurement in measurements for program in measurement.programs}
    if missing := sorted(program for program in programs if not shutil.which(program)):
        parser.error(f"not installed: {', '.join(missing)}; make bench installs what it can")
    compile_kvtop()
    rows = (row for measurement in measurements for row in measurement.run())
    show("kvtop against its peers", rows, as_json=False)


if __name__ == "__main__":
    main()
