"""Tests the substitutes for files that perf cannot open by their paths."""

from __future__ import annotations

import asyncio
import filecmp
import os
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, as_record, read_mmap2
from kvtop.collectors.perf.substitute_files import VDSO, SubstituteFiles
from kvtop.collectors.perf.synthetic_records import make_mmap2
from tests.collectors.helpers import processes, until

pytestmark = pytest.mark.live

ATTR = EventAttr(1, 0, 1 << 1 | 1 << 2 | 1 << 7, sample_id_all=True, exclude_kernel=False)


@pytest.fixture
def substitutes() -> Iterator[SubstituteFiles]:
    files = SubstituteFiles()
    yield files
    files.close()


def mapping(name: bytes, pid: int = 0, inode: int = 0) -> bytes:
    where, file = (0x7FFD0000, 0x2000, 0x1000), struct.pack("=IIQ", 0, 0, inode)
    return make_mmap2(MmapRecord(pid or os.getpid(), 9, *where, name, file), ATTR, 123_456_789)


def test_the_vdso_is_mapped_from_a_file_with_its_code(substitutes: SubstituteFiles) -> None:
    record = substitutes.substitute(as_record(mapping(VDSO.encode())), ATTR)
    mapped = read_mmap2(record.data)
    assert mapped is not None and mapped[:5] == (os.getpid(), 9, 0x7FFD0000, 0x2000, 0)
    path = os.fsdecode(mapped.filename)
    assert substitutes.names[path] == VDSO
    assert ATTR.time_of(record) == 123_456_789
    assert int.from_bytes(record.data[6:8], "little") == len(record.data)
    assert len(record.data) % 8 == 0
    code = Path(path).read_bytes()
    assert code.startswith(b"\x7fELF") and b"clock_gettime" in code
    substitutes.close()
    assert not Path(path).exists()


@pytest.mark.parametrize("name", [b"/usr/lib/libc.so.6", b"[vsyscall]", b"/not/there (deleted)"])
def test_other_mappings_are_unchanged(name: bytes, substitutes: SubstituteFiles) -> None:
    record = as_record(mapping(name))

    assert substitutes.substitute(record, ATTR) is record


def test_nothing_is_substituted_after_closing(substitutes: SubstituteFiles) -> None:
    substitutes.close()
    record = as_record(mapping(VDSO.encode()))
    assert substitutes.substitute(record, ATTR) is record


@pytest.mark.parametrize("name", [b"//anon", b"[heap]", b"/dev/zero (deleted)", b"/tmp/perf-1.map"])
def test_perf_is_never_sent_to_a_perf_map(name: bytes, substitutes: SubstituteFiles) -> None:
    renamed = read_mmap2(substitutes.substitute(as_record(mapping(name)), ATTR).data)

    assert renamed is not None
    assert renamed.filename.startswith((b"/dev/null/perf-", b"/tmp/./perf-"))


def test_a_build_id_is_preserved(substitutes: SubstituteFiles) -> None:
    data = bytearray(mapping(VDSO.encode()))
    data[4:6] = (1 << 14 | 2).to_bytes(2, "little")
    data[40:64] = bytes(range(24))
    record = substitutes.substitute(as_record(bytes(data)), ATTR)
    assert record.misc == 1 << 14 | 2
    assert record.data[4:6] == data[4:6] and record.data[40:64] == bytes(range(24))


def test_a_file_identified_by_both_build_id_and_inode_needs_no_substitute(
    substitutes: SubstituteFiles,
) -> None:
    name = os.fsencode(Path("/proc/self/exe").readlink())
    by_inode = as_record(mapping(name, inode=7))
    data = bytearray(by_inode.data)
    data[4:6] = (1 << 14 | 2).to_bytes(2, "little")
    data[40:64] = bytes(range(24))
    for record in (by_inode, as_record(bytes(data)), by_inode):
        assert substitutes.substitute(record, ATTR) is record


async def test_two_files_with_the_same_path_are_distinguished(
    substitutes: SubstituteFiles, tmp_path: Path
) -> None:
    program = tmp_path / "server"
    names = []
    for source in ("sleep", "cat"):
        shutil.copy(shutil.which(source) or "", tmp_path / "new")
        (tmp_path / "new").rename(program)
        inode = program.stat().st_ino
        with processes([str(program), *(["60"] if source == "sleep" else [])]) as (server,):
            await until(lambda: "server" in Path(f"/proc/{server.pid}/maps").read_text())
            record = as_record(mapping(str(program).encode(), server.pid, inode))
            mapped = read_mmap2(substitutes.substitute(record, ATTR).data)
        names.append(os.fsdecode(mapped.filename))
    first, second = names
    assert first == str(program) != second
    assert substitutes.names[second] == str(program)
    assert await asyncio.to_thread(filecmp.cmp, second, shutil.which("cat") or "", False)
