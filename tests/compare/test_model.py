"""Which figures of two runs can be told from noise, and what their samples stand for."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.compare.functions import Basis, Normalizer, function_changes
from kvtop.compare.inputs import open_pair
from kvtop.compare.model import MEMORY, RUN_TIME, Block, Choice, Pair, Run, measure
from kvtop.compare.text import judgement
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable


def resident(*sizes: float) -> Run:
    blocks = [Block(2.0, levels={MEMORY: (2 * size, 2.0)}) for size in sizes]
    return Run("run", Block(2.0, levels={MEMORY: (sum(sizes) / len(sizes), 1.0)}), blocks, blocks)


def test_one_run_a_side_tells_nothing_of_memory() -> None:
    one, two = resident(*[1000.0] * 9, 1000.1), resident(*[1013.0] * 9, 1013.1)
    (change,) = measure(Pair([one], [two], StackTable()), 0.99)
    assert change.change.relative == pytest.approx(0.013, rel=1e-3)
    assert change.change.p is None and judgement(change, 0.01) == "needs runs"


def test_several_runs_tell_it() -> None:
    one = [resident(size) for size in (1000.0, 1001.0, 999.0, 1000.0)]
    two = [resident(size) for size in (1500.0, 1502.0, 1499.0, 1500.0)]
    (change,) = measure(Pair(one, two, StackTable()), 0.99)
    assert judgement(change, 0.01) == "worse"


def test_python_is_judged_by_its_runtime_samples() -> None:
    table = StackTable()
    stacks = [
        table.stack_id([table.intern(Frame(name, "shop.py", kind))])
        for name, kind in (
            ("price", FrameKind.MANAGED),
            ("read", FrameKind.MANAGED),
            ("deflate", FrameKind.NATIVE),
        )
    ]
    # The program waited for a CPU most of the time, so perf has few samples of it.
    runs = []
    for counts in ((10, 80, 10), (20, 60, 20)):
        block = Block(12.0, dict(zip(stacks, counts, strict=True)), looks=10.0)
        runs.append(Run("run", block, [block], [block]))
    pair = Pair(runs[:1], runs[1:], table)
    changes = function_changes(Normalizer(pair, Basis.SHARE))
    p = {change.frame.symbol: change.own.p for change in changes}
    assert p["price"] is not None and p["price"] < 0.001
    assert p["deflate"] is not None and p["deflate"] > 0.01


def test_samples_of_another_rate_count_for_what_they_stand_for() -> None:
    blocks = [Block(2.0, {0: samples}) for samples in (200, 2000)]
    runs = [
        Run("run", block, [block], [block], event="cycles", period=period)
        for block, period in zip(blocks, (1e6, 1e5), strict=True)
    ]
    table = StackTable()
    assert table.stack_id([table.frame_id("f", "/bin/x")]) == 0
    normalizer = Normalizer(Pair(runs[:1], runs[1:], table), Basis.SECOND)
    figure = normalizer.figure([200, 200], [2000, 2000], [0])
    assert (figure.before_rate, figure.after_rate) == (100, pytest.approx(100))
    assert figure.p == pytest.approx(1)


def test_times_do_not_depend_on_the_sampling_rate() -> None:
    block = Block(2.0, {0: 100})
    runs = [Run("run", block, [block], [block], unit="ns", period=p) for p in (1e7, 1e6)]
    assert Pair(runs[:1], runs[1:], StackTable()).sampling == 1


def test_a_program_that_ended_by_itself_is_compared_by_how_long_it_ran() -> None:
    def ran(seconds: float) -> Run:
        block = Block(2.0, levels={RUN_TIME: (seconds, 1.0)})
        return Run("run", block, [block] * 8, [block] * 8)

    (change,) = measure(Pair([ran(15.0)], [ran(31.0)], StackTable()), 0.99)
    assert judgement(change, 0.01) == "needs runs"
    slow, fast = [ran(31.0 + n / 10) for n in range(3)], [ran(15.0 + n / 10) for n in range(3)]
    (change,) = measure(Pair(fast, slow, StackTable()), 0.99)
    assert judgement(change, 0.01) == "worse"


def test_samples_without_a_stack_have_no_name(tmp_path: Path) -> None:
    (path := tmp_path / "perf.txt").write_text(
        "app 1 1.0: 1 cycles:\n\tff f+0x1 (/bin/app)\n\napp 1 1.1: 1 cycles:\n\n"
    )
    assert open_pair([str(path)], [str(path)], Choice()).nameless == (0.5, 0.5)
