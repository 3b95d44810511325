"""Names of stripped programs from a debuginfod server, against the symbols that they had."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from kvtop.collectors.perf.annotate.resolver import first_line
from kvtop.collectors.perf.annotate.source_lines import SampleRange
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.script import ScriptParser
from kvtop.formats.model import ReadOptions
from kvtop.formats.perf.read import read_perf_data
from kvtop.linux.permissions import call_graph_options
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.symbols import debuginfod
from kvtop.symbols.elf import ElfFile
from kvtop.symbols.objects import ObjectSymbols
from tests.collectors.helpers import compiled, processes, running, until
from tests.collectors.perf.test_annotate import HOT_LINE, build
from tests.collectors.symbols.test_objects import addresses, strip

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("nm", "objcopy", "debuginfod-find"))),
    reason="needs binutils and debuginfod-find",
)


class Server(ThreadingHTTPServer):
    """Answers with a file; 404 for the rest."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.files: dict[str, bytes] = {}
        self.asked: list[str] = []
        self.may_answer = threading.Event()
        self.may_answer.set()


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.server.asked.append(self.path)
        self.server.may_answer.wait()
        found = self.server.files.get(self.path)
        if found is None:
            self.send_error(404)
        else:
            self.send_response(200)
            self.send_header("Content-Length", str(len(found)))
            self.end_headers()
            self.wfile.write(found)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Server]:
    """One that the environment names, with an empty cache."""
    with Server() as running:
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("DEBUGINFOD_URLS", running.url)
        monkeypatch.setenv("DEBUGINFOD_CACHE_PATH", str(tmp_path / "cache"))
        debuginfod.fetch.cache_clear()
        yield running
        running.may_answer.set()
        running.shutdown()
    debuginfod.fetch.cache_clear()


class Stripped:
    """A program without names, and the debug file that was split off."""

    def __init__(self, program: Path) -> None:
        directory = program.parent / "stripped"
        directory.mkdir()
        self.path = strip(program, directory / program.name)
        self.build_id = ElfFile(program).build_id()
        self.request = f"/buildid/{self.build_id}/debuginfo"
        debug = program.with_suffix(".debug")
        subprocess.run(["objcopy", "--only-keep-debug", program, debug], check=True)
        self.debug = debug.read_bytes()


class Spin(Stripped):
    """The fixture's program of that name, and where its functions begin."""

    def __init__(self, directory: Path) -> None:
        program = compiled(directory, "spin.c", "-Wl,--build-id")
        self.begins = addresses(program)
        super().__init__(program)

    def name(self, function: str, symbols: ObjectSymbols) -> str | None:
        return symbols.name(os.getpid(), self.path, self.begins[function] + 9)


@pytest.fixture(scope="module")
def stripped(tmp_path_factory: pytest.TempPathFactory) -> Spin:
    return Spin(tmp_path_factory.mktemp("spin"))


def test_names_come_from_the_server_once_and_then_from_the_cache(
    server: Server, stripped: Spin, tmp_path: Path
) -> None:
    server.files[stripped.request] = stripped.debug
    symbols = ObjectSymbols(timeout=60)
    assert {name: stripped.name(name, symbols) for name in stripped.begins} == {
        name: name for name in stripped.begins
    }
    kept = tmp_path / "cache" / stripped.build_id
    assert (kept / "debuginfo").read_bytes() == stripped.debug
    debuginfod.fetch.cache_clear()
    assert stripped.name("leaf", ObjectSymbols(timeout=60)) == "leaf"
    assert server.asked == [stripped.request]


def test_nobody_is_asked_without_the_variable(
    server: Server, stripped: Spin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DEBUGINFOD_URLS")
    begin = stripped.begins["leaf"]
    assert stripped.name("leaf", ObjectSymbols(timeout=60)) == f"[unknown 0x{begin:x}]"
    assert not server.asked


def test_what_was_sampled_before_its_name_came_has_it_too(server: Server, stripped: Spin) -> None:
    server.files[stripped.request] = stripped.debug
    server.may_answer.clear()
    table = StackTable()
    parser = ScriptParser(table, symbols=ObjectSymbols())

    def sampled(function: str, time: int) -> int:
        at = f"{stripped.begins[function] + 9:16x} [unknown] ({stripped.path})"
        (sample,) = parser.feed(f"spin {os.getpid()}/7 {time}.5: 1 cycles: \n\t{at}\n\n".encode())
        return sample.stack

    def symbol(stack: int) -> str:
        return table.frame(table.frames(stack)[0]).symbol

    early = sampled("leaf", 1)
    assert symbol(early).startswith("[unknown")
    assert table.has_unsymbolized_leaf(early)
    assert parser.unsymbolized == 1
    server.may_answer.set()
    debuginfod.fetch(stripped.build_id).result(60)
    # In between nothing changes: or one function would have two frames.
    assert sampled("leaf", 2) == early
    asyncio.run(parser.frames.update_names())
    assert symbol(early) == "leaf"
    assert not table.has_unsymbolized_leaf(early)
    assert sampled("leaf", 3) == early
    assert symbol(sampled("by_one", 4)) == "by_one"


@pytest.mark.e2e
def test_a_recording_is_read_with_fetched_names(
    server: Server, stripped: Spin, tmp_path: Path
) -> None:
    server.files[stripped.request] = stripped.debug
    # One that changed in the second of the recording may be another one.
    os.utime(stripped.path, (0, 0))
    data = str(tmp_path / "perf.data")
    command = ["perf", "record", *call_graph_options("fp"), "-o", data]
    command += ["prlimit", "--cpu=1", stripped.path]
    subprocess.run(command, capture_output=True, check=False)
    profile = read_perf_data(data, ReadOptions())
    table = profile.table
    leaves = {
        table.frames(stack)[-1] for fold in profile.counts_by_thread.values() for stack in fold
    }
    assert "leaf" in {table.frame(leaf).symbol for leaf in leaves}


@pytest.mark.e2e
async def test_the_source_of_a_fetched_function(server: Server, tmp_path: Path) -> None:
    program = Stripped(build(tmp_path, "-Wl,--build-id"))
    server.files[program.request] = program.debug
    assert debuginfod.fetch(program.build_id).result(60) is not None
    with processes([program.path, "30"]) as (one,):
        record = PerfRecord(StackTable(), [one.pid], 199, "fp")
        async with running(record, lambda event: None):
            spin = Frame("spin", "hot_line", FrameKind.NATIVE)
            await until(lambda: record.forwarded >= 100 and record.code_address(spin))
            found = await record.annotate(spin, SampleRange(0, time.monotonic()))
            code = record.code_address(spin)
            assert code is not None
            begins = await first_line(code)
    samples = found.files[0].samples
    assert max(samples, key=samples.__getitem__) == HOT_LINE
    assert begins == (found.files[0].name, found.files[0].first)
