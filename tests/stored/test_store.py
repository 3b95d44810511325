"""The store's data directory, backup and benchmark result, as 3.3 wrote them."""

import json
import subprocess
from contextlib import contextmanager

import pytest

from kvtop.commands.store.bench.results import compare, read_results
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import installed
from tests.stored import FILES, unpack

pytestmark = pytest.mark.live


@contextmanager
def serving(directory, *options):
    """Run three nodes, and yield a function that runs ``kvtop kv`` on them."""
    config = directory / "test.conf"
    nodes = enumerate(free_ports(3))
    config.write_text("".join(f"node{n}ip=127.0.0.1\nnode{n}port={port}\n" for n, port in nodes))

    def kv(*words):
        command = [installed("kvtop"), "kv", "--config", config, "--deadline", "60", *words]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout.decode()

    with subprocess.Popen([installed("raft_server"), "--config", config, *options]) as server:
        try:
            yield kv
        finally:
            server.terminate()


def test_a_data_directory_serves_its_snapshot_and_its_log(tmp_path):
    unpack("store.tar.xz", tmp_path)

    with serving(tmp_path) as kv:
        kv("append", "late", ", and new")
        pairs = kv("scan")

    assert pairs == "greeting\thello, world!\nlate\tonly in the log, and new\n城市\t杭州\n"


def test_a_backup_is_restored(tmp_path):
    with serving(tmp_path, "--restore", FILES / "store.backup") as kv:
        pairs = kv("scan")

    assert pairs == "greeting\thello, world\nremoved\tx\n城市\t杭州\n"


def test_a_benchmark_result_is_a_baseline(tmp_path, capsys):
    result = json.loads((FILES / "bench.json").read_text())
    [run] = result["benchmarks"][0]["runs"]
    run["values"] = [10 * value for value in run["values"]]
    (tmp_path / "slower.json").write_text(json.dumps(result))

    old, new = read_results(FILES / "bench.json"), read_results(tmp_path / "slower.json")

    assert compare(old, new, 5).exit_code == 1

    assert "3.3 ms → 33 ms" in capsys.readouterr().out
