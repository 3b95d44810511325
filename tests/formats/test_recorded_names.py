"""Functions that only the object tells, of a perf.data: where it is still what was recorded."""

from __future__ import annotations

import io
import os
import time
from dataclasses import replace
from pathlib import Path

import pytest

from kvtop.formats.model import ReadOptions
from kvtop.formats.perf import read as perf
from kvtop.formats.perf_process import PerfData
from tests.collectors.helpers import compiled
from tests.collectors.symbols.test_objects import addresses


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled(tmp_path_factory.mktemp("program"), "spin.c")


def leaf(program: Path, address: int, host: str, recorded: float, version: str = "6.1.187") -> str:
    """Name of the one frame of a recording."""
    stamp = time.strftime("%a %b %d %H:%M:%S %Y", time.localtime(recorded))
    text = (
        f"# ========\n# captured on    : {stamp}\n# hostname : {host}\n# perf version : {version}\n"
        f"# ========\n#\ngo 7/8 1.5: 1 cycles: \n\t          {address:x} [unknown] ({program})\n\n"
    )
    with PerfData.open(__file__) as any_file:
        names = perf._RecordedNames(replace(any_file, user=None))
        profile = perf.read_perf_text(b"", io.BytesIO(text.encode()), ReadOptions(), None, names)
    ((stack,),) = (counts for counts in profile.counts_by_thread.values())
    assert abs(profile.start - recorded) < 1.5
    return profile.table.frame(profile.table.frames(stack)[0]).symbol


def test_the_name_is_that_of_the_object_that_was_recorded(program: Path) -> None:
    begin = addresses(program)["by_three"]
    address, name = begin + 9, f"[unknown 0x{begin:x}]"
    here, later = os.uname().nodename, time.time() + 100
    assert leaf(program, address, here, later) == name
    assert leaf(program, address, "elsewhere", later) == "[unknown]"
    assert leaf(program, address, here, later - 1000) == "[unknown]"
    assert leaf(program.with_name("gone"), address, here, later) == "[unknown]"


@pytest.mark.parametrize("file", ["fe:00 5376255 4000096976", "<2bfc653bee053dc2>"])
def test_addresses_in_memory_are_found_in_the_file(
    file: str, program: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """perf prints them from 6.4 on, and only the recording tells what was mapped where."""
    mapped = f"[{{}}(0x200000) @ 0x1000 {file}]: r-xp {program}"
    perf_command = tmp_path / "perf"
    perf_command.write_text(
        "#!/bin/sh\n"
        f"echo ' go PERF_RECORD_MMAP2 6/6: {mapped.format('0x6b0000')}'\n"
        f"echo ' go PERF_RECORD_MMAP2 7/7: {mapped.format('0x6a0000')}'\n"
    )
    perf_command.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    begin = addresses(program)["by_three"]
    address, later = begin + 9 - 0x1000 + 0x6A0000, time.time() + 100
    name = leaf(program, address, os.uname().nodename, later, "6.12.117")
    assert name == f"[unknown 0x{begin:x}]"
