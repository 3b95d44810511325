"""Microbenchmarks of kvtop's own code: ``python -m benchmarks.micro --list``.

It takes the same options as ``kvtop bench``. pyperf runs this module again, with ``--worker``, for
each of its worker processes.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial

from benchmarks.micro.profile import profile_benchmarks
from benchmarks.micro.store import STORE
from kvtop.cli.store.bench import __main__ as bench
from kvtop.cli.store.bench.command import add_arguments, run
from kvtop.config.settings import UsageError

BENCHMARKS = {benchmark.name: benchmark for benchmark in (*STORE, *profile_benchmarks())}
measure = partial(bench.measure, module="benchmarks.micro", benchmarks=BENCHMARKS)


def main(argv: list[str]) -> int:
    if "--worker" in argv:
        try:
            measure(argv)
        except OSError as error:
            sys.exit(f"ERROR: {error}")
        return 0
    separator = argv.index("--") if "--" in argv else len(argv)
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    arguments = parser.parse_args(
        argv[:separator], argparse.Namespace(command=argv[separator + 1 :])
    )
    try:
        return run(arguments, "benchmarks.micro")
    except UsageError as error:
        parser.error(str(error))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
