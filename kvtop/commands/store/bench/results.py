"""Prints the results of ``kvtop bench``, and compares them with a baseline."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from json import JSONDecodeError
from pathlib import Path
from statistics import fmean

import pyperf  # type: ignore[import-untyped]
from msgspec import Struct

from kvtop.cli.gate_status import GateStatus, hidden_change, overall_status
from kvtop.commands.store.bench.host_load import BenchmarkLoad, stored_host_load
from kvtop.commands.store.bench.latencies import stored_latencies
from kvtop.config.settings import UsageError
from kvtop.model.profile.statistics import (
    DEFAULT_CONFIDENCE,
    Difference,
    Estimate,
    Observation,
    difference,
    estimate,
)
from kvtop.report.blocks import Item, Items, Table, Text, number_columns, text_columns
from kvtop.report.text import print_blocks
from kvtop.util.formatting import MISSING, duration_text, listing, number, size_text
from kvtop.util.sanitize import safe_text

_ENVIRONMENT_KEYS = "hostname", "cpu_model_name", "python_version"
_ADVICE = "measure both versions for longer, as with -- --rigorous, or on a quieter machine"


class BenchmarkResult(Struct, frozen=True):
    """The measurements of one benchmark."""

    cost: Estimate
    """The elapsed seconds divided by the number of operations, or bytes if not ``is_time``."""
    is_time: bool
    """False if pyperf measured memory instead, as with its option ``--track-memory``."""
    p99: float | None
    """The 99th percentile of the latency in seconds, or None if latencies were not measured."""
    environment: Mapping[str, object]
    host_load: BenchmarkLoad


Results = Mapping[str, BenchmarkResult]
"""The result of each benchmark, by name."""
_Pair = tuple[BenchmarkResult, BenchmarkResult]
"""A benchmark's result in the baseline, and its new result."""

_ERRORS_OF_PYPERF = (
    *(ValueError, KeyError, TypeError, AttributeError, EOFError, OverflowError),
    RecursionError,
)
"""What pyperf raises for a file that is not one of its results."""
_COLUMNS: dict[str, Callable[[BenchmarkResult], str]] = {
    "Ops/s": lambda result: number(1 / result.cost.value) if result.is_time else MISSING,
    "p99": lambda result: duration_text(result.p99),
    "Per op": lambda result: (duration_text if result.is_time else size_text)(result.cost.value),
}


def read_results(path: Path) -> Results:
    """Read a result file of pyperf. Raises UsageError."""
    try:
        return results_of(pyperf.BenchmarkSuite.load(str(path)))
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror or error}.") from error
    except JSONDecodeError as error:
        raise UsageError(f"{path} is not a pyperf result: {error}.") from error
    except _ERRORS_OF_PYPERF as error:
        raise UsageError(f"{path} is not a pyperf result.") from error
    except zlib.error as error:
        raise UsageError(f"cannot read {path}: its gzip data is damaged.") from error


def results_of(suite: pyperf.BenchmarkSuite) -> Results:
    """Summarize the benchmarks of a suite, except those that were only calibrated."""
    return {one.get_name(): _summarize(one) for one in suite if one.get_nvalue()}


def _summarize(benchmark: pyperf.Benchmark) -> BenchmarkResult:
    runs = [run for run in benchmark.get_runs() if run.values]
    # The values of one process share its cluster and memory layout, so they vary too little.
    values = [fmean(run.values) for run in runs] if len(runs) > 1 else runs[0].values
    return BenchmarkResult(
        estimate([Observation(value, 1) for value in values], independent=True),
        is_time=benchmark.get_unit() == "second",
        p99=stored_latencies(run.get_metadata() for run in runs).quantile(0.99),
        environment={key: benchmark.get_metadata().get(key) for key in _ENVIRONMENT_KEYS},
        host_load=stored_host_load(run.get_metadata() for run in runs),
    )


def print_results(results: Results) -> None:
    """Print the throughput and the latency of each benchmark."""
    rows = [[name, *_cells([result])] for name, result in results.items()]
    print_blocks(Text(""), Table(text_columns("Benchmark") + number_columns(*_COLUMNS), rows))


def require_in_baseline(baseline: Results, names: Sequence[str]) -> None:
    """Raise UsageError if a benchmark has no baseline, so that no limit on it could fail."""
    if missing := [name for name in names if name not in baseline]:
        raise UsageError(
            f"cannot evaluate --fail-on: the baseline lacks {listing(missing)}; "
            "measure it again, or name only the benchmarks that it has."
        )


def compare(baseline: Results, results: Results, percent: float | None) -> GateStatus:
    """Print how each benchmark changed, and judge whether it slowed by more than ``percent``.

    Raises UsageError if one side measured time, and the other memory.
    """
    pairs = {name: (baseline[name], new) for name, new in results.items() if name in baseline}
    if any(old.is_time != new.is_time for old, new in pairs.values()):
        raise UsageError("cannot compare time with memory; use the pyperf options of the baseline.")
    _warn_of_other_environment(list(pairs.values()))
    alpha = (1 - DEFAULT_CONFIDENCE) / max(len(pairs), 1)  # Bonferroni correction
    changes = {
        name: difference(old.cost, new.cost, 1 - alpha, independent=True)
        for name, (old, new) in pairs.items()
    }
    rows = [
        [
            name,
            *_cells(pairs[name]),
            f"{change.relative:+z.1%}",
            _verdict(pairs[name], change, alpha),
        ]
        if (change := changes.get(name))
        else [name, *_cells([result]), "", "no baseline"]
        for name, result in results.items()
    ]
    columns = text_columns("Benchmark") + number_columns(*_COLUMNS, "Change") + text_columns("")
    print_blocks(Text(""), Table(columns, rows))
    return GateStatus.PASS if percent is None else _check_limit(pairs, changes, percent, alpha)


def _cells(sides: Sequence[BenchmarkResult]) -> list[str]:
    return [" → ".join(map(cell, sides)) for cell in _COLUMNS.values()]


def _is_significant(change: Difference, alpha: float) -> bool:
    return change.p is not None and change.p < alpha


def _had_busier_host(result: BenchmarkResult, other: BenchmarkResult) -> bool:
    return result.is_time and result.host_load.is_busier_than(other.host_load)


def _verdict(pair: _Pair, change: Difference, alpha: float) -> str:
    if not _is_significant(change, alpha):
        return "not significant"
    faster, slower = pair if change.delta > 0 else pair[::-1]
    if _had_busier_host(slower, faster):
        return "unclear: busier host"
    return "slower" if change.delta > 0 else "faster"


def _check_limit(
    pairs: Mapping[str, _Pair], changes: Mapping[str, Difference], percent: float, alpha: float
) -> GateStatus:
    statuses, items = [], []
    for name, change in changes.items():
        status, text = GateStatus.INCONCLUSIVE, f"{change.relative:+z.1%} per operation"
        (old, new), advice = pairs[name], _ADVICE
        if change.delta > percent / 100 * change.before.value:
            text += f", past the limit of {percent:g}%"
            if _had_busier_host(new, old):
                text += ", but the new run had a busier host"
                advice = "measure it again on a quiet machine"
            elif _is_significant(change, alpha):
                status = GateStatus.FAIL
            else:
                text += ", which may be noise"
        elif _had_busier_host(old, new):
            text += ", but the baseline had a busier host, which could hide a slowdown"
            advice = "measure the baseline again on a quiet machine"
        elif hidden := hidden_change(change.before, change.after, percent / 100):
            text += f", but noise could hide up to {hidden.size:+z.1%}"
        else:
            continue
        if status is GateStatus.INCONCLUSIVE:
            text += f"; {advice}"
            print(f"kvtop: {name} is inconclusive: {text}.", file=sys.stderr)
        statuses.append(status)
        items.append(Item(status.upper(), f"{name}: {text}"))
    passed = Item(GateStatus.PASS.upper(), f"no benchmark is more than {percent:g}% slower")
    print_blocks(Text(""), Items(items or [passed]))
    return overall_status(statuses)


def _warn_of_other_environment(pairs: Sequence[_Pair]) -> None:
    differences = (
        f"{key} {old.environment[key]}, now {new.environment[key]}"
        for old, new in pairs
        for key in _ENVIRONMENT_KEYS
        if old.environment[key] != new.environment[key]
    )
    for text in dict.fromkeys(differences):
        shown = safe_text(text, 200)
        print(f"kvtop: warning: the baseline has a different {shown}.", file=sys.stderr)
