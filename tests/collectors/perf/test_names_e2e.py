"""Tests symbols that are hard to get: stripped Go, JIT code, replaced files, containers."""

from __future__ import annotations

import asyncio
import base64
import json
import sys
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.model.events import Event, PipelineStats
from kvtop.util.async_tasks import cancel
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import (
    CollectedEvents,
    collect,
    compiled,
    processes,
    read_line,
    send_line,
    until,
)
from tests.collectors.perf.test_record import live
from tests.environment import MOUNTS, needs_perf, needs_tool

pytestmark = [pytest.mark.live, needs_perf]
NODE_SOURCE = """
function hotNumbers(n) {
    let sum = 0;
    for (let i = 0; i < n; i++) sum = (sum + i * i) % 1000003;
    return sum;
}
for (let i = 0; i < 20; i++) hotNumbers(300000);
require("fs").writeSync(1, "compiled\\n");
for (;;) hotNumbers(300000);
"""


INTERPRETER = Path(sys.executable).resolve()


class Profile(CollectedEvents):
    """Runs a collector, and keeps its samples and symbols."""

    def __init__(self, pid: int, call_graph: str = "fp") -> None:
        super().__init__()
        self.record = PerfRecord(self.table, Sampling((pid,), 499, call_graph))

    async def run(self, count: int) -> None:
        """Collect until ``count`` samples and then a PipelineStats have arrived."""

        def enough(events: list[Event]) -> bool:
            self.events = events
            return len(self.samples) >= count and isinstance(events[-1], PipelineStats)

        await collect(self.record, enough)

    @property
    def stats(self) -> PipelineStats:
        return next(e for e in reversed(self.events) if isinstance(e, PipelineStats))

    def share(self, wanted: Callable[[list[str]], bool]) -> float:
        return sum(wanted(self.symbols(s)) for s in self.samples) / len(self.samples)


async def put_forever(url: str) -> None:
    """Keep etcd busy."""
    number = 0
    while True:
        number += 1
        key = base64.b64encode(b"key%d" % (number % 100)).decode()
        body = json.dumps({"key": key, "value": "YmFy"}).encode()
        with suppress(OSError):
            await asyncio.to_thread(_post, f"{url}/v3/kv/put", body)


def _post(url: str, body: bytes) -> None:
    with urllib.request.urlopen(urllib.request.Request(url, body), timeout=5) as response:
        response.read()


@pytest.mark.skipif(not Path("/usr/bin/etcd").exists(), reason="needs Debian's etcd-server")
async def test_a_stripped_go_program_has_symbols(tmp_path: Path) -> None:
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    command = ["/usr/bin/etcd", "--data-dir", str(tmp_path / "data"), "--log-level", "panic"]
    command += ["--listen-client-urls", client, "--advertise-client-urls", client]
    command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
    command += ["--initial-cluster", f"default={peer}"]
    with processes(command) as (etcd,):
        load = asyncio.create_task(put_forever(client))
        profile = Profile(etcd.pid)
        try:
            await profile.run(300)
        finally:
            await cancel(load)
    assert profile.share(lambda names: any(name.startswith("runtime.") for name in names)) > 0.9
    assert profile.share(lambda names: names[0] == "runtime.goexit") > 0.3
    everything = {name for sample in profile.samples for name in profile.symbols(sample)}
    assert any(name.startswith("go.etcd.io/etcd/") for name in everything)
    assert profile.stats.unsymbolized <= 0.02 * profile.stats.samples


async def test_a_stripped_c_program_is_reported_with_a_fix(tmp_path: Path) -> None:
    with processes([str(compiled(tmp_path, "spin.c", "-s", name="stripped"))]) as (program,):
        profile = Profile(program.pid)
        await profile.run(100)
    worst = profile.stats.stack_issues[0]
    assert (worst.object, worst.cause) == ("stripped", "stripped has code without symbols")
    assert "kvtop doctor" in worst.hint
    assert worst.samples > 0.9 * profile.stats.samples
    # A frame pointer sample has only a header and a list of addresses.
    assert 50 < profile.stats.copied_bytes / profile.stats.samples < 2000


@pytest.mark.slow
@needs_tool("node")
@pytest.mark.parametrize("named", [True, False])
async def test_jit_functions_need_a_perf_map_and_kvtop_says_so(named: bool, tmp_path: Path) -> None:
    options = ["--no-turbo-inlining", "--no-maglev-inlining"]  # The map lacks inlined functions.
    options += ["--perf-basic-prof"] if named else []
    # Node.js writes a log file into its working directory.
    with processes(["node", *options, "-e", NODE_SOURCE], cwd=tmp_path) as (node,):
        # perf misses memory that is mapped while it attaches, so let V8 finish starting.
        assert read_line(node) == b"compiled\n"
        profile = Profile(node.pid)
        await profile.run(600)
    hot = profile.share(lambda names: any("hotNumbers" in name for name in names))
    if named:
        assert hot > 0.5
    else:
        assert hot == 0
        assert any("--perf-basic-prof" in f.hint for f in profile.stats.stack_issues), (
            profile.stats.stack_issues
        )


@pytest.mark.parametrize("graph", ["fp", "dwarf"])
async def test_a_program_that_is_rebuilt_while_it_runs_keeps_its_symbols(
    graph: str, tmp_path: Path
) -> None:
    program = compiled(tmp_path, "spin.c", name="server")
    with processes([str(program)]) as (server,):
        await until(lambda: is_running(server.pid, program))
        # Like a linker, replace the file instead of overwriting it.
        program.unlink()
        compiled(tmp_path, "known_split.cc", name="server")
        profile = Profile(server.pid, graph)
        await profile.run(100)
    assert profile.share(lambda names: "by_three" in names or "by_one" in names) > 0.9
    assert profile.stats.truncated + profile.stats.unsymbolized <= 0.05 * profile.stats.samples


async def test_a_program_that_is_overwritten_does_not_get_the_old_names(tmp_path: Path) -> None:
    program = compiled(tmp_path, "spin.c", "-g", name="server")
    other = compiled(tmp_path, "spin.c", "-Dleaf=sprout", name="other")
    run = f"{program} & echo $!; read _; kill $!; wait"
    with processes(["sh", "-c", f"read _; {run}; cp {other} {program}; {run}"]) as (shell,):
        async with live([shell.pid]) as profile:
            send_line(shell, b"")
            read_line(shell)
            await profile.next_samples(20, lambda sample: "leaf" in profile.symbols(sample))
            send_line(shell, b"")
            second = int(read_line(shell))
            try:
                await profile.next_samples(20, lambda sample: sample.pid == second)
            finally:
                send_line(shell, b"")
                shell.wait()

    later = [sample for sample in profile.samples if sample.pid == second]
    assert not any("leaf" in profile.symbols(sample) for sample in later)


def container(*options: str) -> list[str]:
    """Return a command prefix for a new mount namespace, or skip the test if it is forbidden."""
    MOUNTS.require()
    return ["unshare", "--mount", "--propagation", "private", *options]


def is_running(pid: int, program: Path) -> bool:
    return Path(f"/proc/{pid}/exe").readlink().name == program.name
