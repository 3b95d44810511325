"""Measures how long the flamegraph widget takes to lay out and draw many distinct stacks.

    python -m benchmarks.first_paint [--stacks 100000] [--rounds 7]

At 200x50 it times the first paint, merging from the leaves, and adding 1,000 new stacks.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import statistics
import time
from collections.abc import Callable

from textual.app import App, ComposeResult

from benchmarks.micro.profile import make_fold
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import TreeOptions
from kvtop.widgets.flamegraph.widget import Flamegraph

WIDTH, HEIGHT = 200, 50
ADDED_STACKS = 1000


class FlamegraphApp(App[None]):
    """An application that shows only a flamegraph."""

    def __init__(self, table: StackTable) -> None:
        super().__init__()
        self.flamegraph = Flamegraph(table)

    def compose(self) -> ComposeResult:
        yield self.flamegraph


def timed(action: Callable[..., object], *arguments: object) -> float:
    """Return the milliseconds that a call takes."""
    gc.collect()
    start = time.perf_counter()
    action(*arguments)
    return 1000 * (time.perf_counter() - start)


async def measure(stacks: int, rounds: int) -> dict[str, list[float]]:
    """Return the milliseconds of every round, by step."""
    source = StackTable()
    # The additional stacks are added after the first paint.
    all_stacks = list(make_fold(source, stacks + ADDED_STACKS).items())
    paths = [source.frames(stack) for stack, _ in all_stacks]
    frames = [source.frame(frame) for frame in range(source.frame_count)]
    weights = [weight for _, weight in all_stacks]
    del source
    results: dict[str, list[float]] = {}
    for _ in range(rounds):
        table = StackTable()
        for frame in frames:
            table.intern(frame)
        counts = {table.stack_id(paths[index]): weights[index] for index in range(stacks)}
        app = FlamegraphApp(table)
        async with app.run_test(size=(WIDTH, HEIGHT)) as pilot:
            await pilot.pause()
            gc.freeze()

            graph = app.flamegraph
            times = {"first paint": timed(graph.set_groups, {"": counts})}
            times["first paint"] += timed(graph.draw, WIDTH, HEIGHT)
            state = graph.state
            times["callers first"] = timed(state.set_options, TreeOptions(inverted=True))
            times["callers first"] += timed(graph.draw, WIDTH, HEIGHT)
            state.set_options(TreeOptions())
            new = {table.stack_id(path): 1 for path in paths[stacks:]}
            times["merging"] = timed(state.set_groups, {"": counts | new})
            times["repaint"] = timed(graph.draw, WIDTH, HEIGHT)
            assert state.tree.total[0] == sum(weights[:stacks]) + len(new)
        for step, milliseconds in times.items():
            results.setdefault(step, []).append(milliseconds)
    return results


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--stacks", type=int, default=100_000)
    arguments.add_argument("--rounds", type=int, default=7)
    options = arguments.parse_args()
    print(f"{options.stacks:,} unique stacks, {WIDTH}x{HEIGHT}, {options.rounds} rounds")
    for step, milliseconds in asyncio.run(measure(options.stacks, options.rounds)).items():
        median, worst = statistics.median(milliseconds), max(milliseconds)
        print(f"{step:14} median {median:6.1f} ms, worst {worst:6.1f} ms")


if __name__ == "__main__":
    main()
