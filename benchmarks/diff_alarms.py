"""Measure the false alarm rate of ``kvtop diff`` and its power to find planted regressions.

    python benchmarks/diff_alarms.py record DIR --same 26 --planted 6 --seconds 20
    python benchmarks/diff_alarms.py evaluate DIR --pairs 50
    python benchmarks/diff_alarms.py simulate --pairs 400
    python benchmarks/diff_alarms.py drift --pairs 1000

``record`` records the built-in cluster many times. In some runs, hooks/slow_apply adds an empty
loop to `StateMachine.apply_batch`.

``evaluate`` compares pairs of unmodified runs, those closest in time first, and each planted run
with the unmodified run before it.

``simulate`` compares synthetic profiles whose functions have known shares, and ``drift`` compares
a synthetic metric with autocorrelated noise.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from itertools import chain, islice
from pathlib import Path

from kvtop.compare.comparison import Comparison, compare
from kvtop.compare.fail_on import parse_condition
from kvtop.compare.gate import GateStatus
from kvtop.compare.headline import headline, main_culprit
from kvtop.compare.inputs import open_pair
from kvtop.compare.model import Block, Pair, Run, Selection
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable, merge_counts
from kvtop.model.profile.statistics import Estimate, Observation, difference, estimate

CONDITIONS = ("cpu/op>5%", "ops/s<-5%", "p50>5%", "p99>10%", "p99.9>10%", "context-switches/op>5%")
HOOK_DIRECTORY = Path(__file__).resolve().parent / "hooks" / "slow_apply"


def record(directory: Path, same: int, planted: int, seconds: int, loops: int) -> None:
    """Write same-NN.kvtop and, spread evenly among them, planted-NN.kvtop."""
    directory.mkdir(parents=True, exist_ok=True)
    stride = max(same // max(planted, 1), 1)
    planted_numbers = range(stride - 1, same, stride)[:planted]
    hooked = {**os.environ, "PYTHONPATH": str(HOOK_DIRECTORY), "KVTOP_PLANTED_LOOPS": str(loops)}
    for number in range(same):
        _record_run(directory / f"same-{number:02}.kvtop", seconds, dict(os.environ))
        if number in planted_numbers:
            _record_run(directory / f"planted-{number:02}.kvtop", seconds, hooked)


def _record_run(path: Path, seconds: int, environment: dict[str, str]) -> None:
    path.unlink(missing_ok=True)
    command = [sys.executable, "-m", "kvtop", "--batch", "--once", "--duration", str(seconds)]
    subprocess.run(
        [*command, "--frequency", "199", "--record", str(path)],
        env=environment,
        stdout=subprocess.DEVNULL,
        check=True,
        timeout=seconds + 120,
    )
    print(path.name, flush=True)


def evaluate(directory: Path, pairs: int, skip: float) -> None:
    """Print how many pairs of unmodified runs fail, and the findings for the planted runs."""
    same = sorted(directory.glob("same-*.kvtop"))
    opened = open_pair([*map(str, same)], [], Selection(skip=skip))
    runs = opened.before
    by_distance = (zip(runs, runs[step:], strict=False) for step in range(1, len(runs)))
    chosen = list(islice(chain.from_iterable(by_distance), pairs))
    alarms: Counter[str] = Counter()
    failed_pairs = inconclusive = with_changed_function = 0
    for first, second in chosen:
        result = compare_with_conditions(Pair([first], [second], opened.table))
        failed = [
            verdict.condition.text
            for verdict in result.verdicts
            if verdict.status is GateStatus.FAIL
        ]
        alarms.update(failed)
        if result.status is GateStatus.INCONCLUSIVE:
            inconclusive += 1
        if failed:
            failed_pairs += 1
            print(f"  {first.name} and {second.name}: {failed}", flush=True)
        if any(function.self_time.significant(result.alpha) for function in result.functions):
            with_changed_function += 1
    print(f"{len(chosen)} pairs of the same build, {len(CONDITIONS)} conditions together:")
    print(f"  {failed_pairs} pairs fail; by condition: {dict(alarms) or 'none'}")
    print(f"  {inconclusive} pairs are inconclusive: past a limit, but not significantly")
    print(f"  {with_changed_function} pairs report a changed function")
    for path in sorted(directory.glob("planted-*.kvtop")):
        before = directory / path.name.replace("planted", "same")
        print_planted(f"{before.stem} and {path.stem}", compare_files([before], [path], skip))
    planted = sorted(directory.glob("planted-*.kvtop"))
    if len(planted) > 1:
        befores = [directory / path.name.replace("planted", "same") for path in planted]
        print_planted(f"{len(planted)} runs per side", compare_files(befores, planted, skip))


def simulate(pairs: int) -> None:
    """Print the false alarm rate, and the detection rate for a rise by 10 percentage points."""
    rng = random.Random(5)
    print("samples  program  alarms  named, from 5%, 15%, 30%")
    for samples in (500, 1000, 2000):
        for kind, bursts in (("steady", 0.0), ("bursts", 0.6)):
            alarms = sum(
                detected_function(rng, samples, bursts, 0.15, 0.0) != "" for _ in range(pairs)
            )
            result = [
                sum(
                    detected_function(rng, samples, bursts, start, 0.1) == "f0"
                    for _ in range(pairs)
                )
                for start in (0.05, 0.15, 0.3)
            ]
            shares = " ".join(f"{100 * n / pairs:5.0f}%" for n in result)
            print(f"{samples:7} {kind:>8} {100 * alarms / pairs:5.1f}%  {shares}", flush=True)


def drift(pairs: int) -> None:
    """Print how often a change is significant, by run length and autocorrelation of the noise."""
    rng = random.Random(1)
    print("change  noise  length  correlation 0, 0.6, 0.9")
    scenarios = [(1.0, 0.1, 10), (1.0, 0.1, 18), (1.0, 0.1, 30), (3.58, 0.2, 10), (3.58, 0.3, 10)]
    for ratio, noise, seconds in scenarios:
        shares = []
        for correlation in (0.0, 0.6, 0.9):
            significant = 0
            for _ in range(pairs):
                before = noisy_run(rng, 1.0, noise, seconds, correlation)
                after = noisy_run(rng, ratio, noise, seconds, correlation)
                p = difference(before, after, 0.99).p
                if p is not None and p < 0.01:
                    significant += 1
            shares.append(f"{significant / pairs:7.1%}")
        print(f"{ratio - 1:+6.0%} {noise:6.0%} {seconds:5} s", *shares, flush=True)


def noisy_run(
    rng: random.Random, level: float, noise: float, seconds: int, correlation: float
) -> Estimate:
    """Estimate a metric whose logarithm is an AR(1) process, from blocks of two seconds."""
    state, values = rng.gauss(0, 1), []
    for _ in range(seconds):
        state = correlation * state + rng.gauss(0, math.sqrt(1 - correlation**2))
        values.append(level * math.exp(noise * state))
    blocks = [Observation(sum(values[start : start + 2]), 2.0) for start in range(0, seconds, 2)]
    return estimate(blocks, independent=False)


def detected_function(
    rng: random.Random, samples: int, bursts: float, start: float, increase: float
) -> str:
    """Return the function that is blamed when the share of f0 rises by ``increase``.

    ``bursts`` is the relative standard deviation of f1's share between blocks.
    """
    table = StackTable()
    stacks = [table.stack_id([table.frame_id(f"f{n}", "/bin/shop")]) for n in range(10)]
    weights = [rng.uniform(0.1, 1.0) for _ in stacks[1:]]
    runs = []
    for share in (start, start + increase):
        blocks = []
        for _ in range(6):
            shares = [share, *((1 - share) * weight / sum(weights) for weight in weights)]
            shares[1] *= max(0.0, rng.gauss(1.0, bursts))
            drawn = rng.choices(stacks, shares, k=samples // 6)
            blocks.append(Block(2.0, Profile.from_counts(table, dict(Counter(drawn)))))
        whole = Block(
            12.0, Profile.from_counts(table, merge_counts(block.profile.counts for block in blocks))
        )
        runs.append(Run("run", whole, blocks, blocks))
    culprit = main_culprit(compare(Pair(runs[:1], runs[1:], table)))
    return "" if culprit is None else culprit.frame.symbol


def compare_files(before: list[Path], after: list[Path], skip: float) -> Comparison:
    """Compare recordings under `CONDITIONS`."""
    return compare_with_conditions(
        open_pair([*map(str, before)], [*map(str, after)], Selection(skip=skip))
    )


def compare_with_conditions(pair: Pair) -> Comparison:
    """Compare under `CONDITIONS`, at the default confidence level."""
    return compare(pair, [parse_condition(text) for text in CONDITIONS])


def print_planted(title: str, result: Comparison) -> None:
    """Summarize the comparison with a planted run."""
    cpu = next(m for m in result.metrics if m.metric.name == "cpu/op").change
    assert cpu.relative is not None and cpu.p is not None
    print(f"{title}: cpu/op {100 * cpu.relative:+.1f}% (p = {cpu.p:.2g})")
    print("  fails:", [v.condition.text for v in result.verdicts if v.status is GateStatus.FAIL])
    print(f"  {headline(result)}")
    rank = [f.frame.symbol for f in result.functions].index("StateMachine.apply_batch")
    self_time = result.functions[rank].self_time
    print(
        f"  StateMachine.apply_batch is number {rank + 1}: {1e6 * self_time.delta:+.1f} us/op, "
        f"p = {self_time.p:.2g}, q = {self_time.q:.2g}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    def add_command(function: Callable[..., None]) -> argparse.ArgumentParser:
        command = commands.add_parser(function.__name__, help=function.__doc__)
        command.set_defaults(function=function)
        return command

    command = add_command(record)
    command.add_argument("directory", type=Path)
    command.add_argument("--same", type=int, default=26, help="number of unmodified runs")
    command.add_argument("--planted", type=int, default=6, help="number of slower runs")
    command.add_argument("--seconds", type=int, default=20)
    command.add_argument("--loops", type=int, default=2500, help="iterations of the planted loop")
    command = add_command(evaluate)
    command.add_argument("directory", type=Path)
    command.add_argument("--pairs", type=int, default=50)
    command.add_argument("--skip", type=float, default=2.0, help="seconds of warm-up to ignore")
    for function in (simulate, drift):
        add_command(function).add_argument("--pairs", type=int, default=50)
    options = vars(parser.parse_args())
    options.pop("function")(**options)


if __name__ == "__main__":
    main()
