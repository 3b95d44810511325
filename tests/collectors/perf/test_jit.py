"""Tests reading JIT dumps as they grow, and the ELF objects and mapping records made from them."""

from __future__ import annotations

import mmap
import os
import struct
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.jit.elf_writer import TEXT_OFFSET, CodeRun, jit_elf, make_runs
from kvtop.collectors.perf.jit.injector import JitDumps, JitObjects
from kvtop.collectors.perf.jit.jitdump import CodeLoad, JitDumpReader, UnwindTables
from kvtop.collectors.perf.pipe import (
    COMM,
    EXIT,
    FORK,
    MISC_EXEC,
    EventAttr,
    MmapRecord,
    Record,
    as_record,
    read_mmap2,
)
from kvtop.collectors.perf.synthetic_records import file_id, make_mmap2

ATTR = EventAttr(1, 0, 6, True, False)
PID = os.getpid()
"""A process that is in our mount namespace, also in a container."""
HEADER = struct.pack("=IIIIIIQQ", 0x4A695444, 1, 40, 0, 0, 7, 0, 0)
CODE = bytes.fromhex("4883ec08ffd14883c408c3")
TABLES = bytes.fromhex(
    "1400000000000000017a5200017810011b0c070890010000140000001c000000d0ffffff0b000000"
    "00440e10460e0800"
    "011b033bccffffff01000000c0ffffffe8ffffff"
)
"""What CPython 3.13 writes for each function on x86-64."""
UNWINDING = UnwindTables(TABLES[:24], TABLES[24:48], 80)


def load(name: bytes, address: int = 0x1000, time: int = 5, unwinding: bool = True) -> bytes:
    text = b""
    if unwinding:
        body = struct.pack("=QQQ", len(TABLES), 20, 80) + TABLES + bytes(4)
        text = struct.pack("=IIQ", 4, 16 + len(body), time) + body
    body = struct.pack("=IIQQQQ", 7, 7, address, address, len(CODE), 1) + name + b"\0" + CODE
    return text + struct.pack("=IIQ", 0, 16 + len(body), time) + body


def read(data: bytes, size: int) -> list[CodeLoad]:
    reader, loads = JitDumpReader(), []
    for index in range(0, len(data), size):
        loads += reader.feed(data[index : index + size])
    return loads


@given(st.integers(1, 300))
def test_a_dump_can_be_read_in_chunks_of_any_size(size: int) -> None:
    dump = HEADER + load(b"py::a:/x.py") + load(b"py::b:/x.py", 0x2000, 9, unwinding=False)
    assert read(dump, size) == [
        CodeLoad(7, 7, 5, 0x1000, b"py::a:/x.py", CODE, UNWINDING),
        CodeLoad(7, 7, 9, 0x2000, b"py::b:/x.py", CODE, None),
    ]


@given(st.binary(max_size=300), st.booleans(), st.integers(1, 64))
def test_garbage_never_raises(data: bytes, header: bool, size: int) -> None:
    read((HEADER if header else b"") + data, size)


def test_a_bad_header_marks_the_dump_as_broken() -> None:
    reader = JitDumpReader()

    assert reader.feed(b"x" * 100) == []
    assert reader.broken


def test_nothing_is_read_after_a_record_with_a_bad_size() -> None:
    reader = JitDumpReader()
    reader.feed(HEADER + struct.pack("=IIQ", 0, 3, 0))

    assert reader.broken
    assert reader.feed(load(b"a")) == []


def test_readelf_accepts_the_object(tmp_path: Path) -> None:
    file = tmp_path / "a.so"
    names = (b"py::f\n\x1b:/x.py", b"py::g:/x.py")
    file.write_bytes(jit_elf(CodeRun(names[:1], CODE, UNWINDING, 0)))
    readelf = subprocess.run(["readelf", "-SsW", file], capture_output=True, text=True, check=True)
    assert "py::f??:/x.py" in readelf.stdout
    assert f"{TEXT_OFFSET:016x}" in readelf.stdout
    assert all(s in readelf.stdout for s in (".text", ".eh_frame ", ".eh_frame_hdr"))
    file.write_bytes(jit_elf(CodeRun(names, CODE, None, 0x40)))
    readelf = subprocess.run(["readelf", "-sW", file], capture_output=True, text=True, check=True)
    assert f"{TEXT_OFFSET + 0x40:016x}" in readelf.stdout and "py::g:/x.py" in readelf.stdout


def loads_at(*addresses: int) -> list[CodeLoad]:
    return [
        CodeLoad(7, 7, index, address, b"py::f%d:/x.py" % index, CODE, UNWINDING)
        for index, address in enumerate(addresses)
    ]


def test_adjacent_functions_share_an_object_and_its_unwind_table(tmp_path: Path) -> None:
    loads = loads_at(*range(0x1000, 0x1000 + 30 * 0x110, 0x110), 0x9000, 0x9110, 0x9330)
    runs = make_runs(loads)
    # A gap ends a run.
    assert [(first.address, len(run.names)) for first, run in runs] == [
        (0x1000, 30),
        (0x9000, 2),
        (0x9330, 1),
    ]
    assert [name for _, run in runs for name in run.names] == [load.name for load in loads]
    for first, run in runs:
        assert run.length <= (len(run.names) - 1) * run.stride + 0x110
        file = tmp_path / f"{first.address}.so"
        file.write_bytes(jit_elf(run))
        table = file.read_bytes()[TEXT_OFFSET : TEXT_OFFSET + run.length]
        header = table.rindex(bytes.fromhex("011b033b"))
        assert int.from_bytes(table[header + 8 : header + 12], "little") == len(run.names)
        for i in range(len(run.names)):
            start, fde = struct.unpack_from("=ii", table, header + 12 + 8 * i)
            assert header + start == i * run.stride
            # The FDE's start address is relative to the position of that field.
            (begin,) = struct.unpack_from("=i", table, header + fde + 8)
            assert header + fde + 8 + begin == i * run.stride


def test_objects_of_adjacent_functions_do_not_overlap_in_libdw() -> None:
    """libdw treats the whole file as mapped, from the start of a page (dwfl_report_elf)."""
    ((_, run),) = make_runs(loads_at(0x1000))
    image = jit_elf(run)
    (headers,) = struct.unpack_from("=Q", image, 32)
    _, _, offset, address, _, _, size, align = struct.unpack_from("=IIQQQQQQ", image, headers)
    assert offset == address == TEXT_OFFSET < align and address & -align == 0
    # CPython 3.14 puts functions this far apart.
    assert address + size <= 0x60


def test_functions_with_different_unwind_tables_do_not_share_an_object() -> None:
    without_tables = CodeLoad(7, 7, 0, 0x1110, b"g", CODE, None)

    assert len(make_runs([*loads_at(0x1000), without_tables, *loads_at(0x1220)])) == 3


@pytest.mark.parametrize("distance", [0x20, 0x8000], ids=["no room for tables", "far apart"])
def test_functions_at_an_unsuitable_distance_do_not_share_an_object(distance: int) -> None:
    assert len(make_runs(loads_at(0x1000, 0x1000 + distance))) == 2


def test_objects_are_shared_between_processes_but_not_within_one() -> None:
    objects = JitObjects(limit=3)
    run = CodeRun((b"f",), CODE, None, 0)
    first, second = Counter[CodeRun](), Counter[CodeRun]()
    shared = objects.get(run, first)
    assert shared is not None and objects.get(run, second) is shared
    again = objects.get(run, first)
    assert again is not None and again.fd != shared.fd
    assert Path(shared.filename.decode()).read_bytes()[:4] == b"\x7fELF"
    assert file_id(os.fstat(shared.fd)) == shared.file
    assert objects.get(run, first) is not None
    assert objects.get(run, first) is None
    objects.close()
    with pytest.raises(OSError):
        os.fstat(shared.fd)


def mmap2(pid: int, name: bytes, time_ns: int = 1) -> Record:
    mapped = MmapRecord(pid, pid, 0x9000, 4096, 0, name, bytes(16))
    return as_record(make_mmap2(mapped, ATTR, time_ns))


def event(kind: int, body: bytes, misc: int = 0) -> Record:
    return Record(kind, misc, struct.pack("=IHH", kind, misc, 8 + len(body)) + body)


@pytest.fixture
def public_dir() -> Iterator[Path]:
    """Provide a directory that anyone can read: the PIDs in these tests belong to no process."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def test_a_dump_seen_in_the_stream_is_followed_until_the_process_exits(public_dir: Path) -> None:
    dump = public_dir / f"jit-{PID}.dump"
    dump.write_bytes(HEADER + load(b"py::early:/x.py"))
    objects = JitObjects()
    dumps = JitDumps(objects)
    assert dumps.passes(mmap2(PID, b"/usr/lib/libc.so.6"), ATTR) and not dumps.pids
    assert dumps.passes(mmap2(PID, b"//anon"), ATTR)
    assert dumps.passes(mmap2(PID, os.fsencode(dump)), ATTR)
    # From now on, anonymous mappings are dropped, because they would hide the functions.
    assert not dumps.passes(mmap2(PID, b"//anon"), ATTR)
    assert dumps.passes(mmap2(8, b"//anon"), ATTR)
    ((time_ns, early),) = dumps.poll(ATTR)
    mapped = read_mmap2(early)
    assert mapped is not None and (mapped.pid, mapped.address) == (PID, 0x1000)
    assert time_ns == ATTR.time_of(as_record(early)) == 5
    assert b"py::early:/x.py" in Path(mapped.filename.decode()).read_bytes()
    assert dumps.poll(ATTR) == []
    with dump.open("ab") as file:
        file.write(load(b"py::late:/x.py", 0x800))
    dump.unlink()
    dumps.passes(event(EXIT, struct.pack("=IIIIQ", PID, 1, 9, 1, 0)), ATTR)
    assert len(dumps.poll(ATTR)) == 1 and dumps.pids == {PID}
    assert dumps.code_of(PID) == [0x800, 0x1000] and not dumps.code_of(8)
    dumps.passes(event(EXIT, struct.pack("=IIIIQ", PID, 1, PID, 1, 0)), ATTR)
    assert dumps.poll(ATTR) == [] and not dumps.pids
    objects.close()


def test_functions_are_mapped_after_anonymous_memory_that_overtook_the_dump(
    public_dir: Path,
) -> None:
    dump = public_dir / f"jit-{PID}.dump"
    functions = load(b"a", 0x1000, time=5), load(b"b", 0x4000, time=6), load(b"c", 0x8000, time=90)
    dump.write_bytes(HEADER + b"".join(functions))
    dumps = JitDumps(JitObjects())
    dumps.passes(mmap2(PID, b"//anon", time_ns=50), ATTR)
    dumps.passes(mmap2(PID, b"//anon", time_ns=3), ATTR)
    dumps.passes(mmap2(PID, os.fsencode(dump), time_ns=2), ATTR)

    assert [time_ns for time_ns, _ in dumps.poll(ATTR)] == [51, 52, 90]
    dumps.close()
    dumps.objects.close()


def test_a_forked_child_inherits_jit_code_until_it_execs(public_dir: Path) -> None:
    for pid in (7, 8, 9):
        (public_dir / f"jit-{pid}.dump").write_bytes(HEADER + load(b"py::f:/x.py"))
    objects = JitObjects()
    dumps = JitDumps(objects)
    dumps.passes(mmap2(7, os.fsencode(public_dir / "jit-7.dump")), ATTR)
    dumps.poll(ATTR)
    for child in (8, 9):
        dumps.passes(event(FORK, struct.pack("=IIIIQ", child, 7, child, 7, 0)), ATTR)
    dumps.passes(event(COMM, struct.pack("=II16s", 9, 9, b"python"), MISC_EXEC), ATTR)
    assert list(dumps.code_of(8)) == [0x1000] and not dumps.code_of(9)
    names = set()
    for child in (8, 9):
        dumps.passes(mmap2(child, os.fsencode(public_dir / f"jit-{child}.dump")), ATTR)
        names |= {read_mmap2(r).filename for _, r in dumps.poll(ATTR)}  # type: ignore[union-attr]
    assert len(names) == len(objects) == 2
    dumps.close()
    objects.close()


def test_only_regular_files_are_opened_as_dumps(public_dir: Path) -> None:
    dumps = JitDumps(JitObjects(limit=1))
    os.mkfifo(public_dir / "jit-7.dump")
    (public_dir / "jit-8.dump").symlink_to("/etc/passwd")
    for pid in (7, 8, 9):
        dumps.passes(mmap2(pid, os.fsencode(public_dir / f"jit-{pid}.dump")), ATTR)
    assert not dumps.pids


def test_two_streams_of_a_process_read_its_dump_once(public_dir: Path) -> None:
    path = public_dir / f"jit-{PID}.dump"
    path.write_bytes(HEADER + load(b"py::a") + load(b"py::b", 0x9000))
    objects = JitObjects()
    first, second = JitDumps(objects), JitDumps(objects)
    assert first.passes(mmap2(PID, os.fsencode(path)), ATTR)
    assert len(first.poll(ATTR)) == 2
    # The second stream reuses what the first has read, even if the file has shrunk since.
    os.truncate(path, len(HEADER))
    assert second.passes(mmap2(PID, os.fsencode(path)), ATTR)
    assert [index for index, _ in second.poll(ATTR)] == [5, 5]
    assert len(objects) == 2
    first.close()
    assert second.poll(ATTR) == [] and second.pids == {PID}
    second.close()
    open_files = [fd.readlink() for fd in Path("/proc/self/fd").iterdir() if fd.exists()]
    assert path not in open_files
    objects.close()


def test_a_dump_missing_from_the_stream_is_found_in_the_mappings(
    public_dir: Path,
) -> None:
    path = public_dir / "jit-7.dump"
    path.write_bytes(HEADER + load(b"hot"))
    dumps = JitDumps(JitObjects())
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ):
        dumps.discover([os.getpid(), 2**22])
    assert dumps.pids == {os.getpid()} and dumps.opened == 1
    dumps.discover([os.getpid()])
    assert dumps.opened == 1
    dumps.close()
    dumps.discover([os.getpid()])
    assert dumps.pids == set()
