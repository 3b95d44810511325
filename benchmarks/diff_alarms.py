"""How often `kvtop diff` raises a false alarm, and whether it finds what was planted.

    python benchmarks/diff_alarms.py record DIR --same 26 --planted 6 --seconds 20
    python benchmarks/diff_alarms.py judge DIR --pairs 50
    python benchmarks/diff_alarms.py simulate --pairs 400
    python benchmarks/diff_alarms.py drift --pairs 1000

``record`` runs the built-in cluster again and again, the planted runs spread among the others: in
those `StateMachine.apply_batch` counts to LOOPS before it begins (an import hook adds the line; no
file of kvtop is touched). ``judge`` compares pairs of runs of the same build, neighbours in time
first, and each planted run with the same one before it. ``simulate`` draws the samples of made-up
programs whose functions have known shares. ``drift`` does the same for a metric with
autocorrelated noise.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from kvtop.compare.comparison import Comparison, compare
from kvtop.compare.conditions import parse_condition
from kvtop.compare.gate import Status
from kvtop.compare.headline import headline, main_culprit
from kvtop.compare.inputs import open_pair
from kvtop.compare.model import Block, Pair, Run, Selection
from kvtop.compare.statistics import Estimate, Observation, difference, estimate
from kvtop.profile.stacks import StackTable, merge_counts

CONDITIONS = ("cpu/op>5%", "ops/s<-5%", "p50>5%", "p99>10%", "p99.9>10%", "context-switches/op>5%")
HOOK = """\
import importlib.machinery
import os
import sys

NAME = "kvtop.workload.node.state_machine"
WHERE = "            commands = kv.Batch.FromString(data)"
LOOP = "            for _ in range({loops}):\\n                pass\\n"


class Loader(importlib.machinery.SourceFileLoader):
    def path_stats(self, path):
        raise OSError("no cached code")

    def set_data(self, path, data, **options):
        pass

    def get_data(self, path):
        text = super().get_data(path).decode()
        assert WHERE in text
        loop = LOOP.format(loops=os.environ["KVTOP_PLANTED_LOOPS"])
        return text.replace(WHERE, loop + WHERE, 1).encode()


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != NAME:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        spec.loader = Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder)
"""


def record(directory: Path, same: int, planted: int, seconds: int, loops: int) -> None:
    """Write same-NN.kvtop and planted-NN.kvtop; a planted one follows every few of the same."""
    directory.mkdir(parents=True, exist_ok=True)
    every = max(same // max(planted, 1), 1)
    with tempfile.TemporaryDirectory() as hook:
        (Path(hook) / "sitecustomize.py").write_text(HOOK)
        slow = {**os.environ, "PYTHONPATH": hook, "KVTOP_PLANTED_LOOPS": str(loops)}
        for number in range(same):
            _run(directory / f"same-{number:02}.kvtop", seconds, dict(os.environ))
            if number % every == every - 1 and number // every < planted:
                _run(directory / f"planted-{number:02}.kvtop", seconds, slow)


def _run(path: Path, seconds: int, environment: dict[str, str]) -> None:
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


def judge(directory: Path, pairs: int, skip: float) -> None:
    """Print how many pairs of the same build fail, and what is found of the planted runs."""
    same = sorted(directory.glob("same-*.kvtop"))
    opened = open_pair([*map(str, same)], [], Selection(skip=skip))
    runs = opened.before
    chosen = [
        (first, runs[at + step])
        for step in range(1, len(runs))
        for at, first in enumerate(runs)
        if at + step < len(runs)
    ][:pairs]
    alarms: Counter[str] = Counter()
    any_alarm = inconclusive = functions = 0
    for first, second in chosen:
        result = compare_with_conditions(Pair([first], [second], opened.table))
        failed = [
            verdict.condition.text for verdict in result.verdicts if verdict.status is Status.FAIL
        ]
        alarms.update(failed)
        any_alarm += bool(failed)
        if result.status is Status.INCONCLUSIVE:
            inconclusive += 1
        if failed:
            print(f"  {first.name} and {second.name}: {failed}", flush=True)
        functions += any(f.self_time.significant(result.alpha) for f in result.functions)
    print(f"{len(chosen)} pairs of the same build, {len(CONDITIONS)} conditions together:")
    print(f"  {any_alarm} pairs fail; by condition: {dict(alarms) or 'none'}")
    print(f"  {inconclusive} pairs are inconclusive: past a limit, but not significantly")
    print(f"  {functions} pairs in which a function is called changed")
    for path in sorted(directory.glob("planted-*.kvtop")):
        before = directory / path.name.replace("planted", "same")
        print_planted(f"{before.stem} and {path.stem}", compare_files([before], [path], skip))
    planted = sorted(directory.glob("planted-*.kvtop"))
    if len(planted) > 1:
        befores = [directory / path.name.replace("planted", "same") for path in planted]
        print_planted(f"{len(planted)} runs a side", compare_files(befores, planted, skip))


def simulate(pairs: int) -> None:
    """Print how often equal runs raise an alarm, and 10 points more of a function are found."""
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
    rng: random.Random, samples: int, bursts: float, start: float, more: float
) -> str:
    """The function that `kvtop diff` names where f0 gains so much; f1 may work in bursts."""
    table = StackTable()
    stacks = [table.stack_id([table.frame_id(f"f{n}", "/bin/shop")]) for n in range(10)]
    weights = [rng.uniform(0.1, 1.0) for _ in stacks[1:]]
    runs = []
    for share in (start, start + more):
        blocks = []
        for _ in range(6):
            shares = [share, *((1 - share) * weight / sum(weights) for weight in weights)]
            shares[1] *= max(0.0, rng.gauss(1.0, bursts))
            drawn = rng.choices(stacks, shares, k=samples // 6)
            blocks.append(Block(2.0, dict(Counter(drawn))))
        whole = Block(12.0, merge_counts(block.counts for block in blocks))
        runs.append(Run("run", whole, blocks, blocks))
    culprit = main_culprit(compare(Pair(runs[:1], runs[1:], table)))
    return "" if culprit is None else culprit.frame.symbol


def compare_files(before: list[Path], after: list[Path], skip: float) -> Comparison:
    """The comparison with the conditions above."""
    return compare_with_conditions(
        open_pair([*map(str, before)], [*map(str, after)], Selection(skip=skip))
    )


def compare_with_conditions(pair: Pair) -> Comparison:
    """Every condition, at the confidence that is kvtop's own."""
    return compare(pair, [parse_condition(text) for text in CONDITIONS])


def print_planted(title: str, result: Comparison) -> None:
    """One planted comparison in three lines."""
    cpu = next(m for m in result.metrics if m.metric.name == "cpu/op").change
    assert cpu.relative is not None and cpu.p is not None
    print(f"{title}: cpu/op {100 * cpu.relative:+.1f}% (p = {cpu.p:.2g})")
    print("  fails:", [v.condition.text for v in result.verdicts if v.status is Status.FAIL])
    print(f"  {headline(result)}")
    rank = [f.frame.symbol for f in result.functions].index("StateMachine.apply_batch")
    self_time = result.functions[rank].self_time
    print(
        f"  StateMachine.apply_batch is number {rank + 1}: {1e6 * self_time.delta:+.1f} us/op, "
        f"p = {self_time.p:.2g}, q = {self_time.q:.2g}"
    )


def main() -> None:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("do", choices=("record", "judge", "simulate", "drift"))
    parser.add_argument("directory", type=Path, nargs="?", default=Path())
    parser.add_argument("--same", type=int, default=26)
    parser.add_argument("--planted", type=int, default=6)
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--loops", type=int, default=2500)
    parser.add_argument("--pairs", type=int, default=50)
    parser.add_argument("--skip", type=float, default=2.0)
    chosen = parser.parse_args()
    if chosen.do == "record":
        record(chosen.directory, chosen.same, chosen.planted, chosen.seconds, chosen.loops)
    elif chosen.do == "simulate":
        simulate(chosen.pairs)
    elif chosen.do == "drift":
        drift(chosen.pairs)
    else:
        judge(chosen.directory, chosen.pairs, chosen.skip)


if __name__ == "__main__":
    main()
