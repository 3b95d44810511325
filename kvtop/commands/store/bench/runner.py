"""Measures benchmarks with pyperf's runner.

pyperf starts worker processes to calibrate, warm up and measure. Each worker runs the same command
as the user did, with the same benchmarks and with pyperf's own options after ``--``.
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

import pyperf  # type: ignore[import-untyped]

from kvtop import __version__
from kvtop.cli.file_guard import OutputFile, check_outputs
from kvtop.commands.store.bench.benchmark import Suite
from kvtop.commands.store.bench.host_load import HostLoadHook
from kvtop.commands.store.bench.latencies import LatencyHook
from kvtop.config.errors import UsageError
from kvtop.linux.output_files import (
    check_can_replace,
    is_stream,
    open_own_file,
    write_file,
    write_new_file,
)
from kvtop.util.formatting import plural
from kvtop.util.process import die_with_parent


def measure(
    suite: Suite, names: Sequence[str], pyperf_options: Sequence[str], baseline: Path | None
) -> pyperf.BenchmarkSuite | None:
    """Run the named benchmarks, and return their results.

    pyperf also calls this in each of its worker processes. There it measures one benchmark, sends
    the result to the parent, and returns None. Raises RuntimeError if a worker fails, UsageError
    if a result cannot be saved or would overwrite ``baseline``, and SystemExit for a bad option.
    """
    _, *program_args = suite.command
    runner = pyperf.Runner(
        program_args=(*program_args, *names, "--"),
        metadata={"kvtop_version": __version__},
        hooks=[LatencyHook, HostLoadHook],
    )
    if "--help" not in pyperf_options:
        # Keep the error for an invalid option short.
        runner.argparser.usage = "kvtop bench NAME ... -- [pyperf options, see --help]"
    runner.argparser.prog = "kvtop bench"
    runner.argparser.set_defaults(
        inherit_environ=["TMPDIR"], hook=[LatencyHook.name, HostLoadHook.name]
    )
    try:
        runner.parse_args(list(pyperf_options))
    except SystemExit as stop:
        # pyperf refuses some options with exit code 1, which would look like a failed --fail-on.
        raise SystemExit(2 if stop.code else 0) from None
    if runner.args.worker:
        # Turn SIGTERM into an exception, so that files and clusters are cleaned up.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        die_with_parent(os.getppid(), signal.SIGTERM)
    paths = {"-o": runner.args.output, "--append": runner.args.append}
    outputs = [OutputFile(option, Path(path)) for option, path in paths.items() if path]
    check_outputs(outputs, [baseline] if baseline else [])
    for output in outputs:
        _require_writable(output.path)
    with (
        _redirected(runner.args, "output"),
        _redirected(runner.args, "append"),
        _passing_on_interrupt(),
    ):
        results = []
        for number, name in enumerate(names, 1):
            benchmark = suite.benchmarks[name]
            if not (runner.args.worker or runner.args.quiet):
                # pyperf prints only a dot for each of its worker processes.
                processes = plural(runner.args.processes, "process", "processes")
                print(f"Measuring {name} ({number} of {len(names)}) in {processes}", flush=True)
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
    return None if runner.args.worker else pyperf.BenchmarkSuite(results)


@contextmanager
def _passing_on_interrupt() -> Iterator[None]:
    """Raise the KeyboardInterrupt that pyperf turns into exit code 1, the code of a failed gate."""
    try:
        yield
    except SystemExit as stop:
        if isinstance(stop.__context__, KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _require_writable(path: Path) -> None:
    """Raise UsageError now if the results could not be saved after minutes of measuring."""
    try:
        if not is_stream(path):
            check_can_replace(path)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}.") from None


@contextmanager
def _redirected(arguments: argparse.Namespace, option: str) -> Iterator[None]:
    """Point a pyperf output option at a private temporary copy, and save the copy at the end.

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
            if _is_complete_result(copy):
                write_file(path, copy.read_bytes())


def _is_complete_result(path: Path) -> bool:
    """Return whether pyperf has written all of a result, which a full disk can prevent."""
    try:
        pyperf.BenchmarkSuite.load(str(path))
    except OSError, EOFError, ValueError:
        return False
    return True
