"""``kvtop diff`` loads recordings in worker processes."""

from __future__ import annotations

import os
import signal
from multiprocessing import active_children

import pytest

from kvtop.cli.main import main
from kvtop.commands.diff import inputs, parallel
from kvtop.config.settings import UsageError
from tests.factories.shop import Shop

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def paths(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    directory = tmp_path_factory.mktemp("runs")
    shops = [Shop(queries, seconds=seconds) for queries in (1, 15) for seconds in (3, 4)]
    return [shop.write(directory / f"{number}.kvtop") for number, shop in enumerate(shops)]


def test_the_result_does_not_depend_on_the_number_of_workers(paths, monkeypatch, capsys) -> None:
    outputs = []
    for workers in 1, 3:
        monkeypatch.setattr(inputs, "count_workers", lambda paths, workers=workers: workers)
        main(["diff", ",".join(paths[:2]), ",".join(paths[2:]), "--full"])
        outputs.append(capsys.readouterr().out)

    assert "15 queries" in outputs[0] and outputs[0] == outputs[1]


def test_a_bad_file_gives_one_error_and_leaves_no_worker(
    paths, tmp_path, monkeypatch, capfd
) -> None:
    monkeypatch.setattr(inputs, "count_workers", lambda paths: 2)
    bad = tmp_path / "bad.kvtop"
    bad.write_bytes(b"\x1f\x8b\x08 not a recording")

    assert main(["diff", f"{bad},{paths[0]}", ",".join(paths[2:])]) == 2

    [message] = capfd.readouterr().err.splitlines()
    assert "bad.kvtop" in message and not active_children()


def test_a_killed_worker_is_an_error(paths) -> None:
    with pytest.raises(UsageError, match="SIGKILL"):
        list(parallel.load_in_workers(lambda path: os.kill(os.getpid(), signal.SIGKILL), paths, 2))


@pytest.mark.parametrize(("free_megabytes", "workers"), [(100, 1), (700, 3), (100_000, 4)])
def test_the_free_memory_limits_the_workers(paths, monkeypatch, free_megabytes, workers) -> None:
    monkeypatch.setattr(parallel, "_MIN_BYTES_FOR_WORKERS", 0)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    monkeypatch.setattr(parallel, "memory_headrooms", lambda pid: {"host": free_megabytes << 20})

    assert parallel.count_workers(paths) == workers
