"""The command: its exit codes, its files, and one benchmark for real."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pyperf
import pytest

from benchmarks.micro.__main__ import BENCHMARKS
from kvtop.bench.__main__ import BENCHMARKS as OF_STORE
from kvtop.cli.main import main
from kvtop.cli.store.bench import chosen, compare
from tests.collectors.helpers import needs_perf

QUICK = ["--", "-q", "--processes", "2", "--values", "2", "--warmups", "0", "--loops", "16"]
Capture = pytest.CaptureFixture[str]


def bench(*words: str | Path) -> subprocess.CompletedProcess[str]:
    """In a process of its own: pyperf allows one runner in each."""
    command = [sys.executable, "-m", "benchmarks.micro", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def made_up(path: Path, means: dict[str, float], host: str = "here") -> Path:
    """Figures that nobody measured: twenty values each, 2 % apart."""
    spread = [1 + 0.02 * (number % 3 - 1) for number in range(20)]
    pyperf.BenchmarkSuite(
        [
            pyperf.Benchmark(
                [
                    pyperf.Run(
                        [mean * by],
                        metadata={"name": name, "hostname": host},
                        collect_metadata=False,
                    )
                    for by in spread
                ]
            )
            for name, mean in means.items()
        ]
    ).dump(str(path))
    return path


def test_one_for_real(tmp_path: Path) -> None:
    first = tmp_path / "first.json"
    done = bench("codec.frame", *QUICK, "-o", first)
    assert done.returncode == 0, done.stderr
    assert "codec.frame: Mean" in done.stdout
    metadata = pyperf.Benchmark.load(str(first)).get_metadata()
    assert metadata["description"] == "an RPC frame, cut and packed"
    assert metadata["kvtop_version"]
    done = bench("codec.frame", "--baseline", first, *QUICK)
    assert done.returncode == 0, done.stderr


def test_slower_than_allowed_fails(tmp_path: Path, capfd: Capture) -> None:
    before = made_up(tmp_path / "before.json", {"same": 1.0, "slow": 1.0, "fast": 1.0})
    now = made_up(tmp_path / "now.json", {"same": 1.0, "slow": 1.2, "fast": 0.5})
    assert compare(before, now, 5) == 1
    printed = capfd.readouterr().out
    assert "Slower (1)" in printed and "1.20x slower" in printed
    assert compare(before, now, 25) == 0
    assert compare(before, now, None) == 0
    assert compare(now, before, 5) == 1  # what was fast has become slower
    assert "hostname" not in capfd.readouterr().err
    compare(made_up(tmp_path / "other.json", {"same": 1.0}, "there"), now, None)
    assert "hostname there, now here" in capfd.readouterr().err


@pytest.mark.e2e
@needs_perf
def test_a_profile(tmp_path: Path) -> None:
    done = bench("skiplist.get", "--profile", tmp_path, *QUICK)
    assert done.returncode == 0, done.stderr
    assert "SkipList.get" in (tmp_path / "skiplist.get.svg").read_text()
    recording = tmp_path / "skiplist.get.kvtop"
    assert main(["diff", str(recording), str(recording), "-o", str(tmp_path / "diff.svg")]) == 0


def test_what_pyperf_refuses() -> None:
    assert "unrecognized arguments: --fsat" in bench("codec.frame", "--", "--fsat").stderr
    done = bench("codec.frame", "--", "--affinity", "99999")
    assert (done.returncode, "Traceback" in done.stderr) == (1, False)


def test_list(capfd: Capture) -> None:
    assert main(["bench", "--list"]) == 0
    assert [line.split()[0] for line in capfd.readouterr().out.splitlines()] == list(OF_STORE)
    assert main(["bench", "--list", "cluster.read"]) == 0
    assert all(line.startswith("cluster.read.") for line in capfd.readouterr().out.splitlines())


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["nothing-like-it"], "see --list"),
        (["--fail-on", "5"], "--fail-on needs --baseline"),
        (["--baseline", "/nonexistent.json"], "No such file"),
        (["--baseline", "/etc/passwd"], "no result of pyperf"),
    ],
)
def test_mistakes_are_told(words: list[str], told: str, capfd: Capture) -> None:
    assert main(["bench", *words]) == 2
    assert told in capfd.readouterr().err


@pytest.mark.parametrize("text", ["[]", "{}", '{"version": "1.0", "benchmarks": 3}', "", "\0\0"])
def test_a_baseline_that_is_none(text: str, tmp_path: Path) -> None:
    path = tmp_path / "none.json"
    path.write_text(text)
    assert main(["bench", "--baseline", str(path)]) == 2


def test_names_groups_and_globs() -> None:
    every = list(BENCHMARKS)
    assert chosen(["wal"], every) == ["wal.encode", "wal.sync", "wal.replay"]
    assert chosen(["*.30s", "skiplist.get"], every) == ["skiplist.get", "fold.30s"]
    assert chosen(["fold"], every) == chosen(["fold.*"], every)
    assert chosen([], every) == every
