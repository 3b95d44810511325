"""A perf.data is symbolized from local objects only if they are the ones that were recorded."""

from __future__ import annotations

import io
import os
import subprocess
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.formats.model import ReadOptions
from kvtop.formats.perf import read as perf
from kvtop.formats.perf_process import PerfData
from kvtop.model.profile.frames import KERNEL_OBJECT
from tests.collectors.helpers import compiled
from tests.environment import KERNEL_SAMPLES, needs
from tests.symbols.test_objects import addresses

pytestmark = pytest.mark.live


@pytest.fixture(autouse=True)
def perf_that_prints_offsets(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """The made-up output has file offsets, unless a test brings its own perf."""
    if "tmp_path" not in request.fixturenames:
        monkeypatch.setattr(perf, "perf_version", lambda: "6.1.187")


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled(tmp_path_factory.mktemp("program"), "spin.c")


def leaf_symbol(program: Path, address: int, host: str, recorded: float) -> str:
    """Return the symbol of the only frame in a recording from this host and time."""
    stamp = time.strftime("%a %b %d %H:%M:%S %Y", time.localtime(recorded))
    text = (
        f"# ========\n# captured on    : {stamp}\n# hostname : {host}\n# perf version : 6.1.187\n"
        f"# ========\n#\ngo 7/8 1.5: 1 cycles: \n\t          {address:x} [unknown] ({program})\n\n"
    )
    with PerfData.open(__file__) as any_file:
        symbols = perf.RecordedSymbols(replace(any_file, user=None))
        profile = perf.read_perf_text(io.BytesIO(text.encode()).read, ReadOptions(), None, symbols)
    ((stack,),) = (counts for counts in profile.counts_by_thread.values())
    assert abs(profile.start - recorded) < 1.5
    return profile.table.frame(profile.table.frames(stack)[0]).symbol


def test_an_unchanged_local_object_is_used(program: Path) -> None:
    start = addresses(program)["by_three"]
    name = leaf_symbol(program, start + 9, os.uname().nodename, time.time() + 100)
    assert name == f"[unknown 0x{start:x}]"


def test_objects_are_not_used_for_a_recording_from_another_host(program: Path) -> None:
    address = addresses(program)["by_three"] + 9
    assert leaf_symbol(program, address, "elsewhere", time.time() + 100) == "[unknown]"


def test_an_object_that_is_newer_than_the_recording_is_not_used(program: Path) -> None:
    address = addresses(program)["by_three"] + 9
    assert leaf_symbol(program, address, os.uname().nodename, time.time() - 900) == "[unknown]"


def test_a_missing_object_leaves_the_frame_unsymbolized(program: Path) -> None:
    address = addresses(program)["by_three"] + 9
    missing = program.with_name("missing")
    assert leaf_symbol(missing, address, os.uname().nodename, time.time() + 100) == "[unknown]"


@pytest.mark.parametrize("file", ["fe:00 5376255 4000096976", "<2bfc653bee053dc2>"])
def test_virtual_addresses_are_converted_to_file_offsets(
    file: str, program: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """perf 6.4 and newer print virtual addresses, whichever perf has written the file."""
    mapped = f"[{{}}(0x200000) @ 0x1000 {file}]: r-xp {program}"
    perf_command = tmp_path / "perf"
    perf_command.write_text(
        "#!/bin/sh\n"
        '[ "$1" = --version ] && exec echo perf version 6.12.117\n'
        f"echo ' go PERF_RECORD_MMAP2 6/6: {mapped.format('0x6b0000')}'\n"
        f"echo ' go PERF_RECORD_MMAP2 7/7: {mapped.format('0x6a0000')}'\n"
    )
    perf_command.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    start = addresses(program)["by_three"]
    address, later = start + 9 - 0x1000 + 0x6A0000, time.time() + 100
    name = leaf_symbol(program, address, os.uname().nodename, later)
    assert name == f"[unknown 0x{start:x}]"


@needs(KERNEL_SAMPLES)
@pytest.mark.parametrize("is_piped", [False, True])
def test_another_kernels_addresses_do_not_get_this_kernels_names(
    is_piped: bool, tmp_path: Path
) -> None:
    file = tmp_path / "perf.data"
    record = "perf", "record", "-q", "-B", "-N", "--no-bpf-event", "-g", "-e", "cpu-clock:k"
    busy = "dd", "if=/dev/zero", "of=/dev/null", "bs=1M", "count=2000", "status=none"
    output = subprocess.check_output([*record, "-o", "-" if is_piped else file, *busy])
    data, release = output if is_piped else file.read_bytes(), os.uname().release.encode()

    def kernel_names(content: bytes) -> set[str]:
        file.write_bytes(content)
        profile = perf.read_perf_data(str(file), ReadOptions())
        table, notes = profile.table, " ".join(profile.notes)
        assert ("kernel functions have no names" in notes) is (content != data)
        frames = map(table.frame, range(table.frame_count))
        return {frame.symbol for frame in frames if frame.object == KERNEL_OBJECT}

    assert kernel_names(data) - {"[unknown]"}
    assert kernel_names(data.replace(release, b"1" + release[1:])) == {"[unknown]"}
