"""Times ``kvtop flame`` beside inferno, FlameGraph's Perl scripts and pprof.

The inputs are profiles of etcd under load. inferno runs as part of cargo-flamegraph, whose command
is ``flamegraph``. With ``--no-inline``, it leaves out the inlined functions that kvtop shows.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.peers.etcd import EtcdCluster
from benchmarks.peers.race import Contender, race
from benchmarks.peers.store import LoadGenerator, Scenario
from benchmarks.tables import Line
from benchmarks.terminal_run import KVTOP

SAMPLES = 3000, 60_000, 500_000
PERL_SCRIPTS = "stackcollapse-perf.pl", "flamegraph.pl"
"""No distribution has both. They are at https://github.com/brendangregg/FlameGraph."""
_MAX_FREQUENCY = 20_000
_BYTES_PER_SAMPLE = 200
_LOAD = Scenario("64 writers", 64)
_OPERATIONS_PER_TURN = 30
_SVG = "<svg"
_FOLDED = "etcd;"


def files(sizes: Sequence[int], rounds: int) -> Iterator[Line]:
    """Yield the rows for a perf.data with about each number of samples, and for its conversions."""
    has_perl_scripts = all(map(shutil.which, PERL_SCRIPTS))
    if not has_perl_scripts:
        print(f"To compare with {' and '.join(PERL_SCRIPTS)}, add them to PATH.", file=sys.stderr)
    with tempfile.TemporaryDirectory() as directory:
        for data in _record_etcd(Path(directory), sizes):
            yield from _rows(data, rounds, has_perl_scripts)
        if has_perl_scripts:
            many = _of_many_hosts(data.with_suffix(".folded"), max(sizes))
            yield _folded_to_svg(many, max(sizes), rounds=1, shows_memory=True)


def _rows(data: Path, rounds: int, has_perl_scripts: bool) -> Iterator[Line]:
    text, folded, pprof = (data.with_suffix(suffix) for suffix in (".txt", ".folded", ".pprof"))
    subprocess.run(
        [*KVTOP, "flame", data, "-o", folded, "-o", pprof], capture_output=True, check=True
    )
    weights = [int(line.rpartition(" ")[2]) for line in folded.read_text().splitlines()]
    samples = f"{sum(weights):,} samples"

    inferno = ["flamegraph", "--no-inline", "--perfdata", data, "-o", "/dev/stdout"]
    yield race(
        f"perf.data of {samples} to SVG", _ours(data), Contender("inferno", inferno, _SVG), rounds
    )
    if has_perl_scripts:
        with text.open("wb") as output:
            subprocess.run(
                ["perf", "script", "--no-inline", "-i", data],
                stdout=output,
                stderr=subprocess.DEVNULL,
                check=True,
            )
        collapse = PERL_SCRIPTS[0]
        yield race(
            f"perf's text of {samples} to folded stacks",
            _ours(text, "--format", "folded", result=_FOLDED),
            Contender(collapse, [collapse, text], _FOLDED),
            rounds,
        )
        yield _folded_to_svg(folded, len(weights), rounds)
    yield race(
        f"pprof of {samples} to folded stacks",
        _ours(pprof, "--format", "folded", result=_FOLDED),
        Contender("pprof -traces", [_pprof_program(), "-symbolize=none", "-traces", pprof], "etcd"),
        rounds,
    )


def _ours(file: Path, *options: str, result: str = _SVG) -> Contender:
    return Contender("kvtop", [*KVTOP, "flame", file, *options], result)


def _folded_to_svg(folded: Path, stacks: int, rounds: int, shows_memory: bool = False) -> Line:
    peer = Contender(PERL_SCRIPTS[1], [PERL_SCRIPTS[1], folded], _SVG)
    return race(f"{stacks:,} folded stacks to SVG", _ours(folded), peer, rounds, shows_memory)


def _of_many_hosts(folded: Path, stacks: int) -> Path:
    """Repeat folded stacks under other root frames, until there are that many."""
    lines, path = folded.read_text().splitlines(keepends=True), folded.with_stem("many")
    with path.open("w") as file:
        file.writelines(f"host{n // len(lines)};{lines[n % len(lines)]}" for n in range(stacks))
    return path


def _pprof_program() -> str:
    return subprocess.check_output(["go", "tool", "-n", "pprof"], text=True).strip()


def _record_etcd(directory: Path, sizes: Sequence[int]) -> list[Path]:
    paths = [directory / f"{samples}.data" for samples in sizes]
    with EtcdCluster() as etcd, ThreadPoolExecutor(1) as pool:
        load = LoadGenerator("benchmarks.peers.etcd", {"target": etcd.leader})
        for path, samples in zip(paths, sizes, strict=True):
            recording = pool.submit(_record, etcd.pids, path, samples)
            while not recording.done():
                load.run(_LOAD, _OPERATIONS_PER_TURN)
            recording.result()
    return paths


def _record(pids: Sequence[int], path: Path, samples: int) -> None:
    frequency = min(samples // 2, _MAX_FREQUENCY)
    options = f"-q -N --no-bpf-event -g -e cpu-clock -F {frequency} -p {','.join(map(str, pids))}"
    limit = f"--max-size={samples * _BYTES_PER_SAMPLE}B"
    subprocess.run(
        ["perf", "record", *options.split(), limit, "-o", path], check=True, capture_output=True
    )
