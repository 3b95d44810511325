"""``kvtop bench``: measures the store with pyperf, and compares the result with an earlier one."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from kvtop.commands.store.bench.benchmark import CLUSTER, Suite
from kvtop.config.settings import UsageError
from kvtop.config.units import PERCENT
from kvtop.config.values import number, user_path
from kvtop.linux.output_files import unused_path, write_new_file
from kvtop.report.blocks import Item, Items
from kvtop.report.text import print_blocks
from kvtop.util.process import module_command
from kvtop.util.sanitize import safe_text
from kvtop.workload.clerk.stress_worker import StressFailed
from kvtop.workload.supervisor.temporary_cluster import ClusterError

TAKES_COMMAND = True  # The arguments after -- are passed to pyperf.
_DESCRIPTION = """\
Benchmark the store from its clients' side, with pyperf. Options after -- go to pyperf.
A full run takes several minutes. With -- --fast, it takes about half as long.

  kvtop bench --list
  kvtop bench 'cluster.write.*' -- --fast -o before.json
  kvtop bench cluster.write.8 --baseline before.json --fail-on 5
  kvtop bench cluster.write.8 --profile now              now/cluster.write.8.kvtop and .svg
  kvtop bench cluster -- --help                          list pyperf's options
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.usage = "kvtop bench [options] [NAME ...] [-- PYPERF OPTIONS]"
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="benchmark, group or glob (default: all)")
    add("--list", action="store_true", help="list the benchmarks")
    add("--baseline", type=user_path, metavar="FILE", help="compare with this pyperf result")
    add(
        "--fail-on",
        type=number(0, 1e6, PERCENT),
        metavar="PERCENT",
        help="with --baseline: exit with 1 on a significant slowdown of more than this",
    )
    add(
        "--profile", type=user_path, metavar="DIR", help="also save a recording and flamegraph here"
    )


def run(arguments: argparse.Namespace, suite: Suite = CLUSTER) -> int:
    """Measure, profile and compare; return the exit code. Raises UsageError."""
    from kvtop.commands.store.bench.runner import measure  # --help must not wait for pyperf

    if arguments.fail_on is not None and arguments.baseline is None:
        raise UsageError("--fail-on needs --baseline FILE.")
    names = select_benchmarks(arguments.names, list(suite.benchmarks))
    if arguments.list:
        print_blocks(Items([Item(name, suite.benchmarks[name].description) for name in names]))
        return 0
    if arguments.baseline is not None:
        _check_baseline(arguments.baseline)  # Fail now, not after half an hour of measuring.
    try:
        measured = measure(suite, names, arguments.command, arguments.baseline)
    except (RuntimeError, OSError, ClusterError, StressFailed) as error:
        if isinstance(error, OSError) and error.filename:
            raise  # A bad file name from the user is a usage error.
        print(f"kvtop: a benchmark failed: {error}.", file=sys.stderr)
        return 1
    if measured is None:  # This is one of pyperf's workers.
        return 0
    if arguments.profile is not None:
        for name in names:
            if exit_code := _profile(suite, name, arguments.profile):
                return exit_code
    if arguments.baseline is None:
        return 0
    with tempfile.TemporaryDirectory(prefix="kvtop-bench-") as scratch:
        current = Path(scratch, "now.json")
        measured.dump(str(current))
        return compare(arguments.baseline, current, arguments.fail_on)


def select_benchmarks(patterns: Sequence[str], all_names: Sequence[str]) -> list[str]:
    """Return the benchmarks that match a name, group or glob, in list order. Raises UsageError."""
    if not patterns:
        return list(all_names)
    matches = {
        pattern: [
            name
            for name in all_names
            if fnmatchcase(name, pattern) or name.startswith(f"{pattern}.")
        ]
        for pattern in patterns
    }
    for pattern, names in matches.items():
        if not names:
            shown = safe_text(pattern, 80)
            raise UsageError(f"unknown benchmark {shown!r}; see --list.")
    return [name for name in all_names if any(name in names for names in matches.values())]


def _check_baseline(baseline: Path) -> None:
    import pyperf  # type: ignore[import-untyped]

    try:
        pyperf.BenchmarkSuite.load(str(baseline))
    except OSError as error:
        raise UsageError(f"cannot read {baseline}: {error.strerror}.") from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UsageError(f"{baseline} is not a pyperf result.") from error


def _profile(suite: Suite, name: str, directory: Path) -> int:
    """Profile a benchmark, and return the exit code of the first step that failed, or 0.

    The profile is of a separate run, because sampling would slow the measured run down.
    """
    recording = unused_path(directory / name, ".kvtop")
    flamegraph = unused_path(recording.with_suffix(""), ".svg")
    kvtop = module_command("kvtop")
    # Doubles the number of rounds until they take a second.
    calibration = ("--worker", "--calibrate-loops", "--warmups=0", "--min-time=1")
    worker = (*suite.command, name, "--", *calibration)
    record = subprocess.run([*kvtop, "--once", "--record", recording, "--", *worker], check=False)
    if record.returncode:
        return record.returncode
    flame = subprocess.run([*kvtop, "flame", recording], stdout=subprocess.PIPE, check=False)
    if flame.returncode == 0:
        write_new_file(flamegraph, flame.stdout)
    return flame.returncode


def compare(before: Path, current: Path, percent: float | None) -> int:
    """Print pyperf's comparison; return 1 if a benchmark slowed by more than ``percent``."""
    import pyperf

    old, new = (pyperf.BenchmarkSuite.load(str(path)).get_metadata() for path in (before, current))
    for key in ("hostname", "cpu_model_name", "python_version"):
        if old.get(key) != new.get(key):
            difference = safe_text(f"{key} {old.get(key)}, now {new.get(key)}", 200)
            print(f"kvtop: warning: the baseline has a different {difference}.", file=sys.stderr)
    command = (*module_command("pyperf"), "compare_to", "--group-by-speed")
    comparison = subprocess.run(
        [*command, f"--min-speed={percent or 0}", before, current],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    print(comparison.stdout, end="")
    # pyperf prints the group of slower benchmarks first.
    slower = percent is not None and comparison.stdout.startswith("Slower (")
    return 1 if comparison.returncode or slower else 0
