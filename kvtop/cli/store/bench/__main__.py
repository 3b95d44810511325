"""The pyperf script: ``python -m kvtop.cli.store.bench NAME ... [PYPERF OPTIONS]``.

pyperf runs it again in each worker process, to calibrate, warm up and measure.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

import pyperf  # type: ignore[import-untyped]

from kvtop import __version__
from kvtop.cli.store.bench.benchmark import CLUSTER, Benchmark
from kvtop.linux.output_files import open_own_file, write_file, write_new_file
from kvtop.util.process import die_with_parent
from kvtop.workload.clerk.stress_worker import StressFailed
from kvtop.workload.supervisor.temporary_cluster import ClusterError

BENCHMARKS = {benchmark.name: benchmark for benchmark in CLUSTER}


def measure(
    argv: Sequence[str],
    module: str = "kvtop.cli.store.bench",
    benchmarks: Mapping[str, Benchmark] = BENCHMARKS,
) -> pyperf.BenchmarkSuite:
    """Run the benchmarks named in ``argv``, in workers that pyperf starts as ``python -m module``.

    Raises RuntimeError if a benchmark fails, and SystemExit for an invalid option.
    """
    runner = pyperf.Runner(
        program_args=("-P", "-m", module),
        add_cmdline_args=_pass_names,
        metadata={"kvtop_version": __version__},
    )
    if "--help" not in argv:
        # Keep the error for an invalid option short.
        runner.argparser.usage = "kvtop bench NAME ... -- [pyperf options, see --help]"
    runner.argparser.add_argument("names", nargs="+", choices=benchmarks, metavar="NAME")
    runner.argparser.set_defaults(inherit_environ=["TMPDIR"])
    if runner.parse_args(argv).worker:
        # Turn SIGTERM into an exception, so that files and clusters are cleaned up.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        die_with_parent(os.getppid(), signal.SIGTERM)
    with _redirected(runner.args, "output"), _redirected(runner.args, "append"):
        results = []
        for name in runner.args.names:
            benchmark = benchmarks[name]
            # Prepare lazily and once, so that only workers build the test data.
            prepared = cache(benchmark.prepare)
            results.append(
                runner.bench_time_func(
                    name,
                    lambda rounds, prepared=prepared: prepared()(rounds),
                    inner_loops=benchmark.operations,
                    metadata={"description": benchmark.description},
                )
            )
    return pyperf.BenchmarkSuite(results)


@contextmanager
def _redirected(arguments: argparse.Namespace, option: str) -> Iterator[None]:
    """Let pyperf write a private copy of the file of this option, and save that at the end.

    pyperf itself would follow a symlink that another user has planted.
    """
    name = getattr(arguments, option)
    if not name:
        yield
        return
    path = Path(name)
    with tempfile.TemporaryDirectory(prefix="kvtop-bench-") as scratch:
        copy = Path(scratch, path.name)  # pyperf compresses it if the name ends in .gz
        with suppress(FileNotFoundError), open_own_file(path) as earlier:
            write_new_file(copy, earlier.read())
        setattr(arguments, option, str(copy))
        try:
            yield
        finally:
            if copy.exists():
                write_file(path, copy.read_bytes())


def _pass_names(command: list[str], arguments: argparse.Namespace) -> None:
    command += arguments.names


if __name__ == "__main__":
    try:
        measure(sys.argv[1:])
    except (OSError, ClusterError, StressFailed) as error:
        sys.exit(f"ERROR: {error}")
