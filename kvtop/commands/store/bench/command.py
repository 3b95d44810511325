"""``kvtop bench``: measures the store with pyperf, and compares the result with an earlier one."""

from __future__ import annotations

import argparse
import subprocess
import sys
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
lazy from kvtop.commands.store.bench import results
lazy from kvtop.commands.store.bench.runner import measure

TAKES_COMMAND = True  # The arguments after -- are passed to pyperf.
_DESCRIPTION = """\
Measure the store's operations a second and p99 latency from its clients' side, with pyperf.
Options after -- go to pyperf. A full run takes several minutes, and half as long with -- --fast.

  kvtop bench --list
  kvtop bench 'cluster.write.*' -- --fast -o before.json
  kvtop bench cluster.write.8 --baseline before.json --fail-on 5
  kvtop bench cluster.write.8 --profile now              now/cluster.write.8.kvtop and .svg
  kvtop bench cluster -- --help                          list pyperf's options

Exit codes with --fail-on: 0 if no benchmark is past the limit; 1 if one is past it and the change
is significant; 2 if the results are too noisy to tell, or on bad usage.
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
        help="with --baseline: fail if a benchmark is slower by more than this",
    )
    add(
        "--profile", type=user_path, metavar="DIR", help="also save a recording and flamegraph here"
    )


def run(arguments: argparse.Namespace, suite: Suite = CLUSTER) -> int:
    """Measure, profile and compare; return the exit code. Raises UsageError."""
    if arguments.fail_on is not None and arguments.baseline is None:
        raise UsageError("--fail-on needs --baseline FILE.")
    names = select_benchmarks(arguments.names, list(suite.benchmarks))
    if arguments.list:
        print_blocks(Items([Item(name, suite.benchmarks[name].description) for name in names]))
        return 0
    baseline = None
    if arguments.baseline is not None:  # Fail now, not after half an hour of measuring.
        baseline = results.read_results(arguments.baseline)
        if arguments.fail_on is not None:
            results.require_in_baseline(baseline, names)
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
    if baseline is None:
        results.print_results(results.results_of(measured))
        return 0
    return results.compare(baseline, results.results_of(measured), arguments.fail_on).exit_code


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
