"""Names that are hard to come by, live: stripped Go, a JIT's map, another mount namespace."""

from __future__ import annotations

import asyncio
import base64
import json
import shlex
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from kvtop.collectors.perf.record import PerfRecord
from kvtop.events import Event, PipelineStats
from kvtop.linux.procfs import descendants
from kvtop.util.async_tasks import cancel
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import (
    Heard,
    answer,
    collect,
    compiled,
    needs_perf,
    needs_perf_jit,
    processes,
    until,
)

pytestmark = [pytest.mark.e2e, needs_perf]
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
FLUSHING = """
import ctypes, threading, time
def busy():
    for _ in range(10000): pass
def flush():
    while not time.sleep(0.05): ctypes.CDLL(None).fflush(None)
threading.Thread(target=flush, daemon=True).start()
while True: busy()
"""


class Seen(Heard):
    """Samples and names of a collector that ran."""

    def __init__(self, pid: int, call_graph: str = "fp") -> None:
        super().__init__()
        self.record = PerfRecord(self.table, [pid], frequency=499, call_graph=call_graph)

    async def run(self, count: int) -> None:
        """Until so many samples and a reading of the stream were seen."""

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
    with urllib.request.urlopen(urllib.request.Request(url, body), timeout=5) as answer:
        answer.read()


@pytest.mark.skipif(not Path("/usr/bin/etcd").exists(), reason="needs Debian's etcd-server")
async def test_functions_of_a_stripped_go_program(tmp_path: Path) -> None:
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    command = ["/usr/bin/etcd", "--data-dir", str(tmp_path / "data"), "--log-level", "panic"]
    command += ["--listen-client-urls", client, "--advertise-client-urls", client]
    command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
    command += ["--initial-cluster", f"default={peer}"]
    with processes(command) as (etcd,):
        load = asyncio.create_task(put_forever(client))
        seen = Seen(etcd.pid)
        try:
            await seen.run(300)
        finally:
            await cancel(load)
    assert seen.share(lambda names: any(name.startswith("runtime.") for name in names)) > 0.9
    assert seen.share(lambda names: names[0] == "runtime.goexit") > 0.3
    everything = {name for sample in seen.samples for name in seen.symbols(sample)}
    assert any(name.startswith("go.etcd.io/etcd/") for name in everything)
    assert seen.stats.unsymbolized <= 0.02 * seen.stats.samples


async def test_a_stripped_program_is_told_with_the_remedy(tmp_path: Path) -> None:
    with processes([str(compiled(tmp_path, "spin.c", "-s", name="stripped"))]) as (program,):
        seen = Seen(program.pid)
        await seen.run(100)
    worst = seen.stats.stack_issues[0]
    assert (worst.object, worst.cause) == ("stripped", "stripped has no symbols")
    assert "kvtop doctor" in worst.hint
    assert worst.samples > 0.9 * seen.stats.samples
    # A frame-pointer sample is its registers and some addresses.
    assert 50 < seen.stats.copied_bytes / seen.stats.samples < 2000


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
@pytest.mark.parametrize("named", [True, False])
async def test_functions_of_a_jit_by_its_map_and_the_remedy_without(
    named: bool, tmp_path: Path
) -> None:
    options = ["--perf-basic-prof"] if named else []
    # Where it runs it leaves a log of its own.
    with processes(["node", *options, "-e", NODE_SOURCE], cwd=tmp_path) as (node,):
        # perf misses memory that is mapped while it attaches, so let V8 finish starting.
        assert answer(node) == b"compiled\n"
        seen = Seen(node.pid)
        await seen.run(600)
    hot = seen.share(lambda names: any("hotNumbers" in name for name in names))
    if named:
        assert hot > 0.5
    else:
        assert hot == 0
        assert any("--perf-basic-prof" in f.hint for f in seen.stats.stack_issues), (
            seen.stats.stack_issues
        )


@pytest.mark.parametrize("graph", ["fp", "dwarf"])
async def test_a_program_that_was_built_anew_while_it_runs(graph: str, tmp_path: Path) -> None:
    program = compiled(tmp_path, "spin.c", name="server")
    with processes([str(program)]) as (server,):
        await until(lambda: runs(server.pid, program))
        # As a linker does: the new file takes the name of the old one.
        program.unlink()
        compiled(tmp_path, "known_split.cc", name="server")
        seen = Seen(server.pid, graph)
        await seen.run(100)
    assert seen.share(lambda names: "by_three" in names or "by_one" in names) > 0.9
    assert seen.stats.truncated + seen.stats.unsymbolized <= 0.05 * seen.stats.samples


def container(*options: str) -> list[str]:
    """What runs a command in a mount namespace; skips the test where that is not allowed."""
    unshare = ["unshare", "--mount", "--propagation", "private", *options]
    if subprocess.run([*unshare, "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs the right to make namespaces")
    return unshare


def runs(pid: int, program: Path) -> bool:
    return Path(f"/proc/{pid}/exe").readlink().name == program.name


@needs_perf_jit
async def test_python_functions_in_a_container() -> None:
    # There neither kvtop's processes nor its files are to be seen.
    command = f"exec {shlex.quote(str(INTERPRETER))} -X perf_jit -c '{FLUSHING}'"
    inside = ["sh", "-c", f"mount -t tmpfs none /tmp && {command}"]
    own_pids = "--pid", "--mount-proc", "--fork", "--kill-child"
    with processes([*container(*own_pids), *inside]) as (outer,):
        await until(lambda: descendants(outer.pid))
        python = descendants(outer.pid)[0]
        await until(lambda: "/jit-" in Path(f"/proc/{python}/maps").read_text())
        seen = Seen(python, "auto")
        await seen.run(200)
    assert seen.share(lambda names: "busy" in names) > 0.9
    assert seen.stats.truncated <= 0.1 * seen.stats.samples
