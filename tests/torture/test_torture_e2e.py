"""Short runs of the torture test, and tests of its own tooling."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from kvtop.workload.rpc.addresses import NodeAddress
from tests.torture.cluster import LinkProxy
from tests.torture.main import scratch_directory

pytestmark = pytest.mark.live


async def run_torture(*arguments: str) -> tuple[int, str]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.torture.main", "--clients", "6", *arguments),
        stdout=asyncio.subprocess.PIPE,
    )
    output = (await process.communicate())[0].decode()
    assert process.returncode is not None
    return process.returncode, output


@pytest.mark.slow
@pytest.mark.parametrize(
    "faults",
    [
        "kill leader,partition",
        "pause leader,slow link",
        "tune,pause leader",
        "pause all",
        "full disk,lost disk",
        "old copy,member change",
        "torn log,abusive clients",
    ],
)
async def test_short_run_is_linearizable(faults: str) -> None:
    exit_code, output = await run_torture("--seconds", "8", "--seed", "11", "--faults", faults)
    assert exit_code == 0, output
    assert "verdict: linearizable" in output
    assert "faults: 0" not in output
    assert "invariant workloads: 0" not in output


@pytest.mark.release
async def test_long_run_with_all_faults_is_linearizable() -> None:
    exit_code, output = await run_torture("--seconds", "60")
    assert exit_code == 0, output


def test_scratch_directories_are_removed_unless_they_are_in_use(tmp_path: Path) -> None:
    (tmp_path / "kvtop-torture-killed" / "node0").mkdir(parents=True)
    with pytest.raises(LookupError), scratch_directory(str(tmp_path)) as first:
        with scratch_directory(str(tmp_path)) as second:
            assert sorted(tmp_path.iterdir()) == sorted([first, second])
        raise LookupError
    assert list(tmp_path.iterdir()) == []


async def test_cut_link_holds_data_back_until_it_is_healed() -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(100):
            writer.write(data)
        writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    link = LinkProxy(NodeAddress(*server.sockets[0].getsockname()))
    await link.start()
    reader, writer = await asyncio.open_connection(link.address.host, link.address.port)
    writer.write(b"one")
    assert await reader.readexactly(3) == b"one"
    link.cut()
    writer.write(b"two")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.readexactly(3), 0.1)
    link.heal()
    assert await reader.readexactly(3) == b"two"
    writer.close()
    await link.stop()
    server.close()
