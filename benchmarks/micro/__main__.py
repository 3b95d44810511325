"""kvtop's own code, operation by operation: ``python -m benchmarks.micro --list``.

The options are those of ``kvtop bench``. pyperf runs this once more for every process that
calibrates, warms up and measures.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial

from benchmarks.micro.profile import profile_benchmarks
from benchmarks.micro.store import STORE
from kvtop.bench import __main__ as bench
from kvtop.cli.store.bench import add_arguments, run
from kvtop.config.settings import UsageError

BENCHMARKS = {benchmark.name: benchmark for benchmark in (*STORE, *profile_benchmarks())}
measure = partial(bench.measure, module="benchmarks.micro", benchmarks=BENCHMARKS)


def main(words: list[str]) -> int:
    if "--worker" in words:
        try:
            measure(words)
        except OSError as error:
            sys.exit(f"ERROR: {error}")
        return 0
    at = words.index("--") if "--" in words else len(words)
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    arguments = parser.parse_args(words[:at], argparse.Namespace(command=words[at + 1 :]))
    try:
        return run(arguments, "benchmarks.micro")
    except UsageError as error:
        parser.error(str(error))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
