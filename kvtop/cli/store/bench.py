"""``kvtop bench``: measures the store with pyperf, and compares the result with an earlier one."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from fnmatch import fnmatchcase
from importlib import import_module
from pathlib import Path

from kvtop.config.settings import UsageError
from kvtop.config.values import number
from kvtop.linux.output_files import unused_path, write_new_file
from kvtop.util.sanitize import safe_text
from kvtop.workload.process import module_command

TAKES_COMMAND = True  # the command line may end in -- and options of pyperf
_DESCRIPTION = """\
Measure the store as its clients see it, with pyperf. Its own options come after --.

  kvtop bench --list
  kvtop bench 'cluster.write.*' -- --fast -o before.json
  kvtop bench cluster.write.8 --baseline before.json --fail-on 5
  kvtop bench cluster.write.8 --profile now              now/cluster.write.8.kvtop and .svg
  kvtop bench cluster -- --help                          all options of pyperf
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    parser.usage = "kvtop bench [options] [NAME ...] [-- OPTIONS OF PYPERF]"
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="benchmark or group")
    add("--list", action="store_true", help="list the benchmarks")
    add("--baseline", type=Path, metavar="FILE", help="compare with this result of pyperf")
    add(
        "--fail-on",
        type=number(0, 1e6),
        metavar="PERCENT",
        help="with --baseline: exit with 1 if one is significantly slower by more",
    )
    add("--profile", type=Path, metavar="DIR", help="record each there as well, with a flamegraph")


def run(arguments: argparse.Namespace, module: str = "kvtop.bench") -> int:
    """Measure, profile and compare; return the exit code. Raises UsageError."""
    suite = import_module(f"{module}.__main__")
    if arguments.fail_on is not None and arguments.baseline is None:
        raise UsageError("--fail-on needs --baseline, to compare with.")
    names = chosen(arguments.names, list(suite.BENCHMARKS))
    if arguments.list:
        for name in names:
            print(f"{name:<18}  {suite.BENCHMARKS[name].text}")
        return 0
    if arguments.baseline is not None:
        _check(arguments.baseline)  # before a measurement of half an hour
    try:
        measured = suite.measure([*names, *getattr(arguments, "command", ())])
    except RuntimeError as error:
        print(f"kvtop: a benchmark failed: {error}.", file=sys.stderr)
        return 1
    if arguments.profile is not None:
        for name in names:
            _profile(module, name, arguments.profile)
    if arguments.baseline is None:
        return 0
    with tempfile.TemporaryDirectory(prefix="kvtop-bench-") as scratch:
        current = Path(scratch, "now.json")
        measured.dump(str(current))
        return compare(arguments.baseline, current, arguments.fail_on)


def chosen(wanted: Sequence[str], all_names: Sequence[str]) -> list[str]:
    """The benchmarks that the command line asks for, in the order of the list; UsageError."""
    if not wanted:
        return list(all_names)
    matches = {
        pattern: [n for n in all_names if fnmatchcase(n, pattern) or n.startswith(f"{pattern}.")]
        for pattern in wanted
    }
    for pattern, names in matches.items():
        if not names:
            shown = safe_text(pattern, 80)
            raise UsageError(f"there is no benchmark {shown!r}: see --list.")
    return [name for name in all_names if any(name in names for names in matches.values())]


def _check(baseline: Path) -> None:
    import pyperf  # type: ignore[import-untyped]

    try:
        pyperf.BenchmarkSuite.load(str(baseline))
    except OSError as error:
        raise UsageError(f"cannot read {baseline}: {error.strerror}.") from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UsageError(f"{baseline} is no result of pyperf.") from error


def _profile(module: str, name: str, directory: Path) -> None:
    """Profile a benchmark in a run of its own: sampling would slow the measured one down."""
    recording = directory / f"{name}.kvtop"
    flamegraph = unused_path(directory / name, ".svg")
    kvtop = module_command("kvtop")
    # Doubles the number of rounds until they take a second.
    calibration = ("--worker", "--calibrate-loops", "--warmups=0", "--min-time=1")
    worker = (*module_command(module), name, *calibration)
    subprocess.run([*kvtop, "run", "--record", recording, "--", *worker], check=False)
    flame = subprocess.run([*kvtop, "flame", recording], stdout=subprocess.PIPE, check=False)
    if flame.returncode == 0:
        write_new_file(flamegraph, flame.stdout)


def compare(before: Path, current: Path, percent: float | None) -> int:
    """Print pyperf's comparison; return 1 if a benchmark is slower than the limit allows."""
    import pyperf

    old, new = (pyperf.BenchmarkSuite.load(str(path)).get_metadata() for path in (before, current))
    for key in ("hostname", "cpu_model_name", "python_version"):
        if old.get(key) != new.get(key):
            differs = safe_text(f"{key} {old.get(key)}, now {new.get(key)}", 200)
            print(f"kvtop: warning: the baseline is of another {differs}.", file=sys.stderr)
    command = (*module_command("pyperf"), "compare_to", "--group-by-speed")
    comparison = subprocess.run(
        [*command, f"--min-speed={percent or 0}", before, current],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    print(comparison.stdout, end="")
    # pyperf prints the group of those that are slower first.
    slower = percent is not None and comparison.stdout.startswith("Slower (")
    return 1 if comparison.returncode or slower else 0
