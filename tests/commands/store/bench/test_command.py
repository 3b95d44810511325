"""``kvtop bench``: exit codes, result files, and one real benchmark run."""

from __future__ import annotations

import gzip
import os
import re
import subprocess
import sys
from pathlib import Path

import pyperf
import pytest

from benchmarks.micro.__main__ import BENCHMARKS
from kvtop.cli.main import main
from kvtop.commands.store.bench import results
from kvtop.commands.store.bench.benchmark import CLUSTER
from kvtop.commands.store.bench.command import select_benchmarks
from tests.collectors.helpers import installed, processes
from tests.environment import needs_perf

pytestmark = pytest.mark.live

QUICK = ["--", "-q", "--processes", "2", "--values", "2", "--warmups", "0", "--loops", "16"]
Capture = pytest.CaptureFixture[str]


def bench(*argv: str | Path) -> subprocess.CompletedProcess[str]:
    """Run in a subprocess, because pyperf allows only one runner per process."""
    command = [sys.executable, "-m", "benchmarks.micro", *map(str, argv)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def fake_results(
    path: Path, means: dict[str, float], host: str = "here", noise: float = 0.02, **load: float
) -> Path:
    """Write a pyperf result with twenty values per benchmark, which are ``noise`` apart."""
    spread = [1 + noise * (number % 3 - 1) for number in range(20)]
    pyperf.BenchmarkSuite(
        [
            pyperf.Benchmark(
                [
                    pyperf.Run(
                        [mean * factor],
                        metadata={"name": name, "hostname": host, **load},
                        collect_metadata=False,
                    )
                    for factor in spread
                ]
            )
            for name, mean in means.items()
        ]
    ).dump(str(path))
    return path


def compare(before: Path, now: Path, percent: float | None) -> int:
    return results.compare(*map(results.read_results, (before, now)), percent).exit_code


def test_a_real_run_writes_a_result_that_serves_as_a_baseline(tmp_path: Path) -> None:
    first = tmp_path / "first.json"
    result = bench("codec.frame", *QUICK, "-o", first)
    assert result.returncode == 0, result.stderr
    assert "codec.frame: Mean" in result.stdout
    metadata = pyperf.Benchmark.load(str(first)).get_metadata()
    assert metadata["description"] == "parse and pack an RPC frame"
    assert metadata["kvtop_version"]
    result = bench("codec.frame", "--baseline", first, *QUICK)
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
def test_the_default_run_measures_every_benchmark(tmp_path: Path) -> None:
    saved = tmp_path / "all.json"
    brief = "--processes=1", "--values=1", "--warmups=0", "--loops=16"
    command = [installed("kvtop"), "bench", "--", *brief, "-o", str(saved)]

    result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (result.returncode, result.stderr) == (0, "")
    assert pyperf.BenchmarkSuite.load(str(saved)).get_benchmark_names() == list(CLUSTER.benchmarks)
    for name, stored in results.read_results(saved).items():
        assert re.search(rf"(?m)^{name} +[\d,.]+ +[\d.]+ [µm]?s +[\d.]+ [µm]?s$", result.stdout)
        assert stored.p99 is not None and stored.p99 >= stored.cost.value / 2


def test_a_noisy_change_past_the_limit_is_inconclusive(tmp_path: Path, capfd: Capture) -> None:
    before = fake_results(tmp_path / "before.json", {"write": 1.0}, noise=0.7)
    now = fake_results(tmp_path / "now.json", {"write": 1.29}, noise=0.7)

    assert compare(before, now, 5) == 2

    assert "write is inconclusive: +29.0%" in capfd.readouterr().err


def test_a_noisy_change_within_the_limit_is_inconclusive(tmp_path: Path, capfd: Capture) -> None:
    before = fake_results(tmp_path / "before.json", {"write": 1.0}, noise=0.7)
    now = fake_results(tmp_path / "now.json", {"write": 1.02}, noise=0.7)

    assert compare(before, now, 5) == 2

    assert "+2.0% per operation, but noise could hide up to +" in capfd.readouterr().err


QUIET = {"kvtop_share_of_others": 0.02, "runnable_threads": 1, "cpu_count": 2}
BUSY = {**QUIET, "kvtop_share_of_others": 0.5}


@pytest.mark.parametrize(
    "load", [BUSY, {"runnable_threads": 3, "cpu_count": 2}], ids=["measured", "an older result"]
)
def test_a_baseline_from_a_busier_host_cannot_pass(tmp_path: Path, capfd: Capture, load) -> None:
    before = fake_results(tmp_path / "before.json", {"write": 1.0}, **load)
    now = fake_results(tmp_path / "now.json", {"write": 0.8}, **QUIET)

    assert compare(before, now, 5) == 2

    output, error = capfd.readouterr()
    assert "the baseline had a busier host" in error and "faster" not in output


@pytest.mark.parametrize(
    ("old_load", "new_load", "seconds", "exit_code"),
    [(QUIET, BUSY, 1.5, 2), (QUIET, BUSY, 1.0, 0), (BUSY, QUIET, 1.5, 1), (BUSY, BUSY, 1.0, 0)],
)
def test_a_busier_host_matters_only_if_it_could_explain_the_outcome(
    tmp_path: Path, old_load, new_load, seconds: float, exit_code: int
) -> None:
    before = fake_results(tmp_path / "before.json", {"write": 1.0}, **old_load)
    now = fake_results(tmp_path / "now.json", {"write": seconds}, **new_load)

    assert compare(before, now, 5) == exit_code


def test_a_result_stores_the_cpu_use_of_other_programs(tmp_path: Path) -> None:
    cpu = str(min(os.sched_getaffinity(0)))
    spin = ["taskset", "-c", cpu, sys.executable, "-c", "while True: pass"]
    options = "--processes=1", "--values=3", "--min-time=0.2", f"--affinity={cpu}"
    with processes(spin):
        bench("codec.frame", "--", *options, "-o", tmp_path / "busy.json")

    share = results.read_results(tmp_path / "busy.json")["codec.frame"].host_load.share_of_others
    assert share is not None and 0.3 < share < 0.99  # The benchmark's own time is left out.


def test_a_gate_refuses_a_benchmark_without_a_baseline(tmp_path: Path, capfd: Capture) -> None:
    before = fake_results(tmp_path / "before.json", {"cluster.write.1": 1.0})

    assert main(["bench", "cluster.write.8", "--baseline", str(before), "--fail-on", "5"]) == 2

    assert "the baseline lacks cluster.write.8" in capfd.readouterr().err


def test_a_damaged_baseline_is_a_usage_error(tmp_path: Path, capfd: Capture) -> None:
    (baseline := tmp_path / "before.json.gz").write_bytes(gzip.compress(b"{}")[:10] + b"\xff" * 20)

    assert main(["bench", "--baseline", str(baseline)]) == 2

    assert "its gzip data is damaged" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("name", "reason"), [("missing/now.json", "No such file"), ("old.json", "already exists")]
)
def test_an_unusable_output_is_refused_before_measuring(tmp_path: Path, name, reason) -> None:
    fake_results(tmp_path / "old.json", {"write": 1.0})

    result = bench("codec.frame", *QUICK, "-o", tmp_path / name)

    assert result.returncode == 2
    assert reason in result.stdout + result.stderr
    assert "Mean" not in result.stdout


def test_slower_than_allowed_fails(tmp_path: Path, capfd: Capture) -> None:
    before = fake_results(tmp_path / "before.json", {"same": 1.0, "slow": 1.0, "fast": 1.0})
    now = fake_results(tmp_path / "now.json", {"same": 1.0, "slow": 1.2, "fast": 0.5})
    assert compare(before, now, 5) == 1
    printed = capfd.readouterr().out
    assert re.search(r"(?m)^slow .* \+20\.0%  slower$", printed) and "FAIL  slow: +20.0%" in printed
    assert compare(before, now, 25) == 0
    assert compare(before, now, None) == 0
    assert compare(now, before, 5) == 1  # In this direction, "fast" is the regression.
    assert "hostname" not in capfd.readouterr().err
    compare(fake_results(tmp_path / "other.json", {"same": 1.0}, "there"), now, None)
    assert "hostname there, now here" in capfd.readouterr().err


@pytest.mark.slow
@needs_perf
def test_profile_saves_a_recording_and_a_flamegraph(tmp_path: Path) -> None:
    result = bench("skiplist.get", "--profile", tmp_path, *QUICK)
    assert result.returncode == 0, result.stderr
    assert "SkipList.get" in (tmp_path / "skiplist.get.svg").read_text()
    recording = tmp_path / "skiplist.get.kvtop"
    assert main(["diff", str(recording), str(recording), "-o", str(tmp_path / "diff.svg")]) == 0


def test_a_profile_that_cannot_be_written_is_an_error() -> None:
    result = bench("codec.frame", "--profile", "/proc/nowhere", *QUICK)

    assert result.returncode == 2
    assert result.stderr.count("/proc/nowhere") == 1


def test_each_benchmark_is_announced_before_it_is_measured() -> None:
    result = bench("codec.frame", *(option for option in QUICK if option != "-q"))

    assert result.stdout.startswith("Measuring codec.frame (1 of 1) in 2 processes\n")


def test_invalid_pyperf_options_give_no_traceback() -> None:
    assert "unrecognized arguments: --fsat" in bench("codec.frame", "--", "--fsat").stderr
    result = bench("codec.frame", "--", "--affinity", "99999")
    assert (result.returncode, "Traceback" in result.stderr) == (1, False)


def test_list_prints_the_selected_benchmarks(capfd: Capture) -> None:
    assert main(["bench", "--list"]) == 0
    assert [line.split()[0] for line in capfd.readouterr().out.splitlines()] == list(
        CLUSTER.benchmarks
    )
    assert main(["bench", "--list", "cluster.read"]) == 0
    assert all(line.startswith("cluster.read.") for line in capfd.readouterr().out.splitlines())


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["nothing-like-it"], "see --list"),
        (["--fail-on", "5"], "--fail-on needs --baseline"),
        (["--baseline", "/nonexistent.json"], "No such file"),
        (["--baseline", "/etc/passwd"], "not a pyperf result"),
    ],
)
def test_bad_usage_exits_with_2(argv: list[str], message: str, capfd: Capture) -> None:
    assert main(["bench", *argv]) == 2
    assert message in capfd.readouterr().err


@pytest.mark.parametrize(
    "text",
    [
        *("[]", "{}", '{"version": "1.0", "benchmarks": 3}', "", "\0\0"),
        pytest.param("[" * 1_000_000, id="deep"),
    ],
)
def test_an_invalid_baseline_exits_with_2(text: str, tmp_path: Path) -> None:
    path = tmp_path / "none.json"
    path.write_text(text)
    assert main(["bench", "--baseline", str(path)]) == 2


def test_benchmarks_are_selected_by_name_group_or_glob() -> None:
    all_names = list(BENCHMARKS)
    assert select_benchmarks(["wal"], all_names) == ["wal.encode", "wal.sync", "wal.replay"]
    assert select_benchmarks(["*.30s", "skiplist.get"], all_names) == ["skiplist.get", "fold.30s"]
    assert select_benchmarks(["fold"], all_names) == select_benchmarks(["fold.*"], all_names)
    assert select_benchmarks([], all_names) == all_names
