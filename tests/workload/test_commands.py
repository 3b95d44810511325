"""The store's commands, run as a user would run them, against real nodes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import tomllib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import psutil
import pytest

from kvtop.cli.main import command_parser, main
from kvtop.commands.store.endpoints import find_cluster
from kvtop.workload.node.main import Node
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import installed
from tests.workload.harness import PATIENCE, wait_all_gone


async def _run(*words: str, program: str = "kvtop") -> tuple[int, str, str]:
    process = await asyncio.create_subprocess_exec(
        *(installed(program), *words),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await asyncio.wait_for(process.communicate(), 60)
    assert process.returncode is not None
    return process.returncode, out.decode(), err.decode()


Serve = Callable[..., Awaitable[asyncio.subprocess.Process]]


@pytest.fixture
async def serve() -> AsyncIterator[Serve]:
    """A function that starts ``raft_server``. Servers that are left running are killed."""
    started = []

    async def start(*words: str) -> asyncio.subprocess.Process:
        process = await asyncio.create_subprocess_exec(
            *(installed("raft_server"), "--config", *words),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            process_group=0,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        if process.returncode is None:
            process.kill()
            await process.communicate()


@pytest.mark.live
@pytest.mark.parametrize("name", ["kvtop", "raft_server", "kv_stress_test", "simple_stress_test"])
def test_each_installed_script_runs_its_subcommand(name: str) -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    module, _, function = project["scripts"][name].partition(":")
    installed = f"import sys, {module}; sys.argv[0] = {name!r}; {module}.{function}()"
    command = [sys.executable, "-c", installed, "--help"]
    text = subprocess.run(command, capture_output=True, check=True, text=True).stdout
    first_words = {
        "kvtop": "Find out why a Linux program is slow",
        "raft_server": "usage: raft_server",
        "kv_stress_test": "usage: kv_stress_test",
        "simple_stress_test": "usage: simple_stress_test",
    }
    assert text.startswith(first_words[name])


@pytest.mark.slow
@pytest.mark.live
async def test_kv_reads_and_writes(node: Node) -> None:
    target = ("kv", "--target", f"127.0.0.1:{node.provider.port}")
    assert await _run(*target, "put", "a", "hello") == (0, "", "")
    assert await _run(*target, "append", "a", " world") == (0, "11\n", "")
    assert await _run(*target, "get", "a") == (0, "hello world", "")
    await _run(*target, "put", "b", "x\x1b[31m\udcff")
    assert (await _run(*target, "scan"))[1] == "a\thello world\nb\tx\\x1b[31m\\xff\n"
    assert (await _run(*target, "scan", "b", "c", "--limit", "1"))[1].startswith("b\t")
    assert (await _run(*target, "delete", "a"))[0] == 0
    assert json.loads((await _run(*target, "status", "--json"))[1])["name"] == "node0"
    code, out, err = await _run(*target, "get", "a")
    assert (code, out) == (1, "")
    assert "no key 'a'" in err
    assert await _run(*target, "put", "dashes", "--", "--") == (0, "", "")
    assert await _run(*target, "get", "dashes") == (0, "--", "")


@pytest.mark.parametrize(
    "words",
    [
        "--target H:1 --deadline 3 get a",
        "get --target H:1 --deadline 3 a",
        "get a --deadline 3 --target H:1",
        "--target H:1 get a --deadline 3",
    ],
)
def test_kv_accepts_options_before_and_after_the_subcommand(words: str) -> None:
    arguments = command_parser("kv").parse_args(words.split())
    assert arguments.target == (NodeAddress("H", 1),)
    assert arguments.deadline == 3
    assert arguments.key == "a"
    assert arguments.config is None


def test_kv_refuses_two_clusters(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["kv", "--target", "H:1", "get", "a", "--config", "f"]) == 2
    assert "mutually exclusive" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words",
    [
        "kvtop kv get a --deadline nan",
        "kvtop kv get a --deadline -1",
        "kvtop kv scan --limit -1",
        "kvtop kv member add -1",
        "kv_stress_test --threads 0",
        "kv_stress_test --threads 99999999999",
        "kv_stress_test --value-size 99999999999",
        "kv_stress_test --keys nan",
        "kv_stress_test --mix 1e3:1",
        f"kv_stress_test --mix {'9' * 5000}:1",
        "simple_stress_test --threads 0",
        "simple_stress_test --operations -4",
        "raft_server --config test.conf --resp-port 99999",
    ],
)
def test_out_of_range_numbers_are_usage_errors(
    words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    program, *argv = words.split()
    assert main(argv, program) == 2
    assert "must be" in capsys.readouterr().err


def test_an_invalid_target_is_a_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "bad.conf").write_text("node0ip=127.0.0.1\nnode0port=x\n")
    assert main(["kv", "get", "a", "--config", str(tmp_path / "bad.conf")]) == 2
    assert "bad.conf:2: 'x' is not a port" in capsys.readouterr().err
    monkeypatch.setenv("KVTOP_TARGET", "nowhere")
    assert main(["kv", "get", "a"]) == 2
    assert "$KVTOP_TARGET: 'nowhere'" in capsys.readouterr().err


@pytest.mark.live
async def test_one_reachable_target_is_enough(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    down, running = free_ports(1)[0], node.provider.port
    targets = f"127.0.0.1:{down},127.0.0.1:{running}"
    parser = command_parser("kv")
    by_option = parser.parse_args(["get", "a", "--target", targets])
    monkeypatch.setenv("KVTOP_TARGET", targets)
    for arguments in (by_option, parser.parse_args(["get", "a"])):
        found = await asyncio.to_thread(find_cluster, arguments)
        assert found == {0: NodeAddress("127.0.0.1", running)}


@pytest.mark.live
async def test_kv_without_a_cluster_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KVTOP_TARGET", raising=False)
    code, _, err = await _run("kv", "get", "a")
    assert code == 2
    assert "--target" in err
    (port,) = free_ports(1)
    code, _, err = await _run(
        "kv", "--deadline", "0.2", "--target", f"127.0.0.1:{port}", "get", "a"
    )
    assert code == 1
    assert "does not accept connections" in err
    assert "Traceback" not in err


@pytest.mark.live
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM])
async def test_server_runs_the_nodes_of_a_classic_config_file(
    serve: Serve, tmp_path: Path, ending: signal.Signals
) -> None:
    path = tmp_path / "test.conf"
    ports = free_ports(3)
    path.write_text("".join(f"node{n}ip=127.0.0.1\nnode{n}port={p}\n" for n, p in enumerate(ports)))
    process = await serve(str(path))
    assert (await _run("kv", "--deadline", "30", "--config", str(path), "put", "a", "1"))[0] == 0
    children = [child.pid for child in psutil.Process(process.pid).children()]
    assert len(children) == 3
    async with asyncio.timeout(PATIENCE):  # the third node may still be starting
        while True:
            code, out, _ = await _run("kv", "--config", str(path), "status")
            assert code == 0
            if out.count("follower") == 2 and out.count("leader") == 1:
                break
    code, _, err = await _run("--config", str(path), program="raft_server")
    assert code == 2
    assert "node0 is in use: this node is already running" in err
    assert err.count("\n") == 1
    os.kill(children[2], signal.SIGKILL)  # the remaining majority keeps serving
    assert process.stderr is not None
    async with asyncio.timeout(PATIENCE):
        while (
            b"was killed by signal 9. To start it again, add --node"
            not in await process.stderr.readline()
        ):
            pass
    assert (await _run("kv", "--config", str(path), "put", "b", "1"))[0] == 0
    process.send_signal(ending)
    expected = -ending if ending is signal.SIGINT else 128 + ending
    assert await asyncio.wait_for(process.wait(), PATIENCE) == expected
    await wait_all_gone(children)
    assert (tmp_path / "kvtop-data" / "node2" / "log").is_dir()


@pytest.mark.slow
@pytest.mark.live
async def test_a_node_can_join_be_promoted_and_continue_alone(serve: Serve, tmp_path: Path) -> None:
    ports = free_ports(2)
    lines = [f"node{n}ip=127.0.0.1\nnode{n}port={port}\n" for n, port in enumerate(ports)]
    old, new = tmp_path / "old.conf", tmp_path / "new.conf"
    old.write_text(lines[0])
    new.write_text("".join(lines))

    async def member(*words: str) -> tuple[int, str, str]:
        return await _run("kv", "member", *words, "--target", f"127.0.0.1:{ports[0]}")

    first = await serve(str(old))
    assert (await _run("kv", "--deadline", "30", "put", "a", "1", "--config", str(old)))[0] == 0
    assert "is not known here" in (await member("add", "1"))[2]
    second = await serve(str(new), "--node", "1", "--join")
    async with asyncio.timeout(PATIENCE):
        while (await member("add", "1"))[0]:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert "node1  learner  127.0.0.1" in (await member("list"))[1]
    assert (await member("promote", "1"))[0] == 0
    assert (await member("list"))[1].count("voter") == 2
    assert (await member("remove"))[0] == 2
    for process in (first, second):
        process.send_signal(signal.SIGTERM)
        await process.wait()
    # Pretend that the first node is lost for good.
    alone = await serve(str(new), "--node", "1", "--force-new-cluster")
    assert (await _run("kv", "--deadline", "30", "get", "a", "--config", str(new)))[:2] == (0, "1")
    alone.send_signal(signal.SIGTERM)
    await alone.wait()


@pytest.mark.live
def test_server_joins_one_node_at_a_time(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "test.conf"
    (port,) = free_ports(1)
    path.write_text(f"node0ip=127.0.0.1\nnode0port={port}\n")
    join = ["--config", str(path), "--join"]
    assert main(join, "raft_server") == 2
    assert "--node" in capsys.readouterr().err
    assert main([*join, "--node", "0"], "raft_server") == 1
    assert "nothing to join" in capsys.readouterr().err


@pytest.mark.live
async def test_stress_counts_every_operation(node: Node) -> None:
    words = "--threads 3 --operations 40 --pipeline 2 --mix 1:3 --keys 10 --distribution zipf"
    target = ("--json", "--target", f"127.0.0.1:{node.provider.port}")
    result = json.loads((await _run(*words.split(), *target, program="kv_stress_test"))[1])
    assert result["operations"] == 120
    assert result["reads"] + result["writes"] == 120
    assert result["writes"] > result["reads"] > 0
    assert result["errors"] == 0
    assert result["operations_per_second"] == pytest.approx(120 / result["seconds"])
    latencies = list(result["latency_seconds"].values())
    assert latencies == sorted(latencies)
    assert node.report().keys <= 10


@pytest.mark.live
def test_stress_starts_a_temporary_cluster_if_no_server_is_running(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # Tests that run in parallel may have servers.
    monkeypatch.setattr("kvtop.commands.store.stress.running_configs", list)

    assert main(["--threads", "2", "--operations", "50", "--json"], "kv_stress_test") == 0

    output = capsys.readouterr()
    assert "temporary cluster" in output.err
    assert json.loads(output.out)["operations"] == 100


async def _serve_one_node(serve: Serve, path: Path) -> asyncio.subprocess.Process:
    """Write a config file for one node, start its server and wait until it accepts writes."""
    (port,) = free_ports(1)
    await asyncio.to_thread(path.write_text, f"node0ip=127.0.0.1\nnode0port={port}\n")
    server = await serve(str(path), "--dir", f"{path}.data")
    assert (await _run("kv", "--deadline", "30", "--config", str(path), "put", "a", "1"))[0] == 0
    return server


@pytest.mark.live
async def test_stress_loads_the_running_server_and_says_so(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "test.conf"
    await _serve_one_node(serve, config)
    monkeypatch.chdir(tmp_path)

    code, _, errors = await _run(
        "--threads", "1", "--operations", "5", "--mix", "0:1", program="kv_stress_test"
    )

    assert code == 0
    assert f"Using the running cluster of {config}" in errors
    assert "key0" in (await _run("kv", "--config", str(config), "scan"))[1]


@pytest.mark.live
async def test_stress_does_not_choose_between_two_running_servers(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await _serve_one_node(serve, tmp_path / "first.conf")
    await _serve_one_node(serve, tmp_path / "second.conf")
    monkeypatch.chdir(tmp_path)

    code, _, errors = await _run(program="kv_stress_test")

    assert code == 2
    assert "choose one with --config" in errors


@pytest.mark.live
async def test_server_prints_a_perf_command_for_its_nodes(serve: Serve, tmp_path: Path) -> None:
    server = await _serve_one_node(serve, tmp_path / "test.conf")
    [node] = psutil.Process(server.pid).children()

    server.terminate()
    output, _ = await server.communicate()

    assert f"perf record -F 99 -g -p {node.pid} -- sleep 30" in output.decode()


@pytest.mark.live
def test_simple_stress_waits_for_all_workers(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--threads", "2", "--operations", "20", "--json"], "simple_stress_test") == 0
    result = json.loads(capsys.readouterr().out)
    assert result["operations"] == 40
    assert result["seconds"] >= result["slowest_worker_seconds"] * 0.9
