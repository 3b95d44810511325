"""Microbenchmarks of the profile engine, and generators of synthetic profiles."""

from __future__ import annotations

import random
from collections.abc import Callable

from benchmarks.micro.timer import repeat
from kvtop.collectors.perf.script.parser import ScriptParser
from kvtop.commands.store.bench.benchmark import Benchmark, Timer
from kvtop.formats.folded import read_folded, write_folded
from kvtop.formats.svg.write import write_svg
from kvtop.model.events import Role, StackSample
from kvtop.model.profile.hotspots import hotspots
from kvtop.model.profile.layout import FlameLayout, layout
from kvtop.model.profile.lazy_tree import LazyTree
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.ring import SampleFilter, SampleRing
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import CallTree, call_tree

FUNCTIONS = 2000
CALLEES = 12
MAX_DEPTH = 60


def make_fold(table: StackTable, stacks: int, seed: int = 1) -> dict[int, int]:
    """Return sample counts for ``stacks`` unique stacks of about 25 frames each.

    Each new stack branches off an existing one near its leaf and continues for a few frames, so
    stacks share long prefixes as they do in a real profile.
    """
    rng = random.Random(seed)
    names = [
        table.frame_id(f"module_{n % 37}::function_{n}", f"/lib/lib{n % 9}.so")
        for n in range(FUNCTIONS)
    ]
    trunk = [table.frame_id("_start", "/bin/x"), table.frame_id("main", "/bin/x")]
    known = [tuple(trunk + names[:10])]
    counts: dict[int, int] = {}
    while len(counts) < stacks:
        base = known[int(len(known) * rng.random() ** 2)]
        cut = max(2, len(base) - int(rng.expovariate(0.2)))
        path = base[:cut]
        for _ in range(1 + int(rng.expovariate(0.6))):
            callee = (path[-1] * 31 + rng.randrange(CALLEES) * 97) % FUNCTIONS
            path = (*path, names[callee])
        path = path[:MAX_DEPTH]
        known.append(path)
        stack = table.stack_id(path)
        counts[stack] = counts.get(stack, 0) + int(rng.paretovariate(1.2))
    return counts


def make_ring(samples: int, unique: int) -> SampleRing:
    """Return ten minutes of samples from five processes, with ``unique`` different stacks."""
    table = StackTable()
    stacks = list(make_fold(table, unique))
    ring = SampleRing(table, 600, samples)
    rng = random.Random(2)
    roles = [Role.LEADER, Role.FOLLOWER, Role.FOLLOWER, Role.CLIENT, Role.CLIENT]
    owners = rng.choices(range(5), k=samples)
    chosen = rng.choices(stacks, k=samples)
    for n, (owner, stack) in enumerate(zip(owners, chosen, strict=True)):
        pid = 100 + owner
        sample = StackSample(n * 600 / samples, pid, pid, "python", "cpu-clock", 10_101_010, stack)
        ring.append(sample, f"node{owner}", roles[owner])
    return ring


def make_text(samples: int, unique: int) -> bytes:
    """Return synthetic ``perf script`` output with ``unique`` different stacks."""
    table, rng = StackTable(), random.Random(3)
    blocks = []
    for stack, weight in make_fold(table, unique).items():
        lines = []
        for frame_id in reversed(table.frames(stack)):
            frame = table.frame(frame_id)
            address = _address(frame.symbol) + rng.randrange(8) * 4
            lines.append(f"\t{address:>16x} {frame.symbol} (/usr/lib/{frame.object})\n")
        blocks.append((weight, "".join(lines)))
    weights = [weight for weight, _ in blocks]
    # Every stack appears once, and the rest are repetitions, as in a real profile.
    chosen = blocks + rng.choices(blocks, weights, k=samples - unique)
    rng.shuffle(chosen)
    sample_texts = []
    for number, (_, frames) in enumerate(chosen):
        pid = 4100 + rng.randrange(5)
        now = f"{1000 + number // 500}.{number % 500 * 2_000_000:09d}"
        sample_texts.append(
            f"python3.13 {pid}/{pid}  {now}:   10101010 cpu-clock:pppH: \n{frames}\n"
        )
    return "".join(sample_texts).encode()


def _address(name: str) -> int:
    address: int = sum(ord(c) * 31**n for n, c in enumerate(name))
    return address & 0x7FFFFF


READ_SIZE = 1 << 16
_META = ProfileMeta("benchmark")
_LAST_30_SECONDS = SampleFilter(start=570)
_ONE_NODE = SampleFilter(labels=frozenset({"node1"}))
Profile = tuple[StackTable, dict[int, int]]


def _profile(stacks: int) -> Profile:
    table = StackTable()
    return table, make_fold(table, stacks)


def _build(table: StackTable, counts: dict[int, int]) -> CallTree:
    return call_tree({"": counts}, table)


def _lay_out(table: StackTable, counts: dict[int, int]) -> FlameLayout:
    return layout(LazyTree({"": counts}, table), 200)


def _with_data[Data](
    data: Callable[[], Data], action: Callable[[Data], object]
) -> Callable[[], Timer]:
    """Return a ``prepare`` function that creates the data once and times only ``action``."""

    def prepare() -> Timer:
        value = data()
        return repeat(lambda: action(value))

    return prepare


def _parse(parser: ScriptParser, text: bytes) -> None:
    for offset in range(0, len(text), READ_SIZE):
        parser.feed(text[offset : offset + READ_SIZE])


def profile_benchmarks(scale: float = 1.0) -> tuple[Benchmark, ...]:
    """Return the benchmarks. A ``scale`` below 1 shrinks their data, for tests."""
    samples, stacks, lines = (round(scale * size) for size in (100_000, 20_000, 10_000))

    def text() -> bytes:
        return make_text(lines, lines // 5)

    def parse_known() -> Timer:
        known = text()
        parser = ScriptParser(StackTable(), cache_size=1 << 20)
        _parse(parser, known)
        return repeat(lambda: _parse(parser, known))

    def ring() -> SampleRing:
        return make_ring(samples, stacks)

    def profile() -> Profile:
        return _profile(stacks)

    def layout_of(times: int) -> Callable[[], Timer]:
        return _with_data(lambda: _profile(times * stacks), lambda p: _lay_out(*p))

    def folded() -> list[str]:
        table, counts = profile()
        return write_folded(counts, table).splitlines()

    parse_new = _with_data(text, lambda data: _parse(ScriptParser(StackTable()), data))
    return (
        Benchmark("parse.new", "parse a sample of perf script, cold cache", parse_new, lines),
        Benchmark("parse.known", "the same with a warm cache", parse_known, lines),
        Benchmark("fold.all", "fold 100,000 samples", _with_data(ring, lambda r: r.stack_counts())),
        Benchmark(
            "fold.30s",
            "fold the last 30 s of them",
            _with_data(ring, lambda r: r.stack_counts(_LAST_30_SECONDS)),
        ),
        Benchmark(
            "fold.node",
            "fold one node of them",
            _with_data(ring, lambda r: r.stack_counts(_ONE_NODE)),
        ),
        Benchmark(
            "fold.by_node",
            "fold the last 30 s by node",
            _with_data(ring, lambda r: r.stack_counts_by_origin(_LAST_30_SECONDS)),
        ),
        Benchmark(
            "tree.build", "call tree of 20,000 stacks", _with_data(profile, lambda p: _build(*p))
        ),
        Benchmark("layout.20k", "flamegraph of 20,000 stacks at 200x50", layout_of(1)),
        Benchmark("layout.100k", "flamegraph of 100,000 stacks at 200x50", layout_of(5)),
        Benchmark(
            "hotspots.20k",
            "hot symbols of 20,000 stacks",
            _with_data(profile, lambda p: hotspots(*p)),
        ),
        Benchmark(
            "svg.write",
            "SVG of 20,000 stacks",
            _with_data(profile, lambda p: write_svg({"": p[1]}, p[0], _META)),
        ),
        Benchmark(
            "folded.write",
            "folded text of 20,000 stacks",
            _with_data(profile, lambda p: write_folded(p[1], p[0])),
        ),
        Benchmark(
            "folded.read",
            "read that text again",
            _with_data(folded, lambda lines: read_folded(lines, StackTable())),
        ),
    )
