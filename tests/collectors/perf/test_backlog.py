"""Samples wait while no CPU is free, and what their names need is kept meanwhile."""

from __future__ import annotations

import os
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path
from tempfile import NamedTemporaryFile

import psutil
import pytest

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.backlog import MAX_BYTES, MAX_SECONDS, Backlog
from kvtop.collectors.perf.pipe import PIPE_HEADER, EventAttr, MmapRecord, PipeReader
from kvtop.collectors.perf.script_frames import FrameParser
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.collectors.perf.synthetic_records import file_id, make_mmap2
from kvtop.collectors.symbols.objects import offset_in_file
from kvtop.linux.procfs import read_mappings
from kvtop.model.profile.frames import FrameKind
from kvtop.model.profile.stacks import StackTable
from tests.collectors.helpers import compiled, processes, read_line, send_line
from tests.collectors.perf.records import event

pytestmark = pytest.mark.live

ATTR = EventAttr(1, 0, pipe.TID | pipe.TIME, sample_id_all=True, exclude_kernel=False)
ROOM = 1 << 20
EXITED_PID = 2**22 + 1


class BusyMachine:
    """A backlog whose CPUs are busy until a test says otherwise."""

    def __init__(self, substitutes: SubstituteFiles) -> None:
        self.has_free_cpu = False
        self.backlog = Backlog(substitutes)
        self.backlog.open(lambda: self.has_free_cpu)

    def feed(self, data: bytes, now: float = 0.0) -> bytes:
        output = self.backlog.feed(data, ATTR, now, ROOM)
        while self.backlog.is_emptying:
            output += self.backlog.feed(b"", ATTR, now, ROOM)
        return output

    def paths_once_free(self) -> set[str]:
        """Return the paths that perf script gets to open."""
        self.has_free_cpu = True
        records = PipeReader().feed(PIPE_HEADER + self.feed(b""))
        mappings = (pipe.read_mmap2(each.data) for each in records if each.type == pipe.MMAP2)
        return {os.fsdecode(mapped.filename) for mapped in mappings if mapped is not None}


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BusyMachine]:
    monkeypatch.chdir(tmp_path)  # It may be on a mount of its own.
    substitutes = SubstituteFiles()
    machine = BusyMachine(substitutes)
    yield machine
    machine.backlog.discard()
    substitutes.close()


@pytest.fixture
def program(tmp_path: Path) -> Path:
    return Path(shutil.copy(shutil.which("cat") or "", tmp_path / "program"))


def sample(time_ns: int = 1, pid: int = EXITED_PID, size: int = 0) -> bytes:
    return event(pipe.SAMPLE, struct.pack("=IIQ", pid, pid, time_ns) + bytes(size)).data


def mapping_of(program: Path) -> bytes:
    pid, name = os.getpid(), os.fsencode(program)
    mapped = MmapRecord(pid, pid, 0x10000, 0x1000, 0, name, file_id(program.stat()))
    return make_mmap2(mapped, ATTR, 1)


def run_of(program: Path) -> bytes:
    return mapping_of(program) + sample(pid=os.getpid())


def is_open(file: Path) -> bool:
    return any(each.path == str(file) for each in psutil.Process().open_files())


def rebuild(program: Path) -> None:
    program.unlink()
    shutil.copy(shutil.which("sleep") or "", program)


def test_samples_pass_at_once_while_a_cpu_is_free(machine: BusyMachine) -> None:
    machine.has_free_cpu = True

    assert machine.feed(sample()) == sample()


def test_samples_wait_for_a_free_cpu_and_keep_their_order(machine: BusyMachine) -> None:
    assert machine.feed(sample(1)) + machine.feed(sample(2)) == b""
    machine.has_free_cpu = True

    assert machine.feed(sample(3)) == sample(1) + sample(2) + sample(3)


def test_samples_wait_again_when_the_cpus_are_busy_again(machine: BusyMachine) -> None:
    machine.feed(sample(1))
    machine.paths_once_free()
    machine.has_free_cpu = False

    assert machine.feed(sample(2)) == b""


def test_no_sample_waits_beyond_the_time_limit(machine: BusyMachine) -> None:
    machine.feed(sample(1), now=0.0)

    assert machine.feed(sample(2), now=MAX_SECONDS + 1) == sample(1) + sample(2)
    assert machine.feed(sample(3), now=MAX_SECONDS + 2) == sample(3)


def test_no_more_waits_than_the_size_limit_and_nothing_is_lost(machine: BusyMachine) -> None:
    batch, waiting = 16 * sample(size=60_000), 0
    for _ in range(2 * MAX_BYTES // len(batch)):
        waiting += len(batch) - len(machine.backlog.feed(batch, ATTR, 0.0, room=0))
        assert waiting <= MAX_BYTES

    assert len(machine.feed(b"")) == waiting


def test_a_file_that_has_not_changed_keeps_its_path(machine: BusyMachine, program: Path) -> None:
    machine.feed(run_of(program))

    assert machine.paths_once_free() == {str(program)}


def test_perf_gets_the_old_content_of_a_rebuilt_file(machine: BusyMachine, program: Path) -> None:
    content = program.read_bytes()
    machine.feed(run_of(program))
    rebuild(program)

    (path,) = machine.paths_once_free()

    assert Path(path).read_bytes() == content


def test_perf_gets_nothing_for_an_overwritten_file(machine: BusyMachine, program: Path) -> None:
    machine.feed(run_of(program))
    shutil.copyfile(shutil.which("sleep") or "", program)

    (path,) = machine.paths_once_free()

    assert not Path(path).exists()


def test_a_file_that_was_mapped_before_the_wait_is_kept_too(
    machine: BusyMachine, program: Path
) -> None:
    content = program.read_bytes()
    with processes([str(program)]) as (process,):
        send_line(process, b"")
        read_line(process)
        machine.feed(sample(pid=process.pid))
    rebuild(program)

    (path,) = machine.paths_once_free()

    assert Path(path).read_bytes() == content


def test_addresses_are_understood_after_the_exit(machine: BusyMachine, program: Path) -> None:
    with processes([str(program)]) as (process,):
        send_line(process, b"")
        read_line(process)
        code = next(each for each in read_mappings(process.pid) if each.is_executable)
        machine.feed(sample(pid=process.pid))
    machine.paths_once_free()

    assert offset_in_file(process.pid, code.file, code.start + 8) == code.offset + 8


def test_a_program_without_unwind_tables_ends_the_wait(
    machine: BusyMachine, tmp_path: Path
) -> None:
    program = compiled(tmp_path, "spin_in_name.c", "-DNAME=work", "-Wl,--no-eh-frame-hdr")
    machine.feed(run_of(program))

    assert not machine.backlog.may_have_samples


def test_a_file_that_was_only_touched_keeps_its_path(machine: BusyMachine, program: Path) -> None:
    machine.feed(run_of(program))
    os.utime(program, (0, 0))

    assert machine.paths_once_free() == {str(program)}


def test_the_files_of_a_process_without_samples_are_not_held(
    machine: BusyMachine, program: Path
) -> None:
    machine.feed(mapping_of(program) + sample())

    assert not is_open(program)


def test_files_are_held_only_while_their_samples_wait(machine: BusyMachine, program: Path) -> None:
    machine.feed(run_of(program))
    assert is_open(program)

    machine.paths_once_free()

    assert not is_open(program)


def test_a_file_on_another_mount_ends_the_wait(machine: BusyMachine) -> None:
    with NamedTemporaryFile(dir="/dev/shm") as file:
        program = Path(shutil.copyfile(shutil.which("cat") or "", file.name))
        machine.feed(run_of(program))

    assert not machine.backlog.may_have_samples


def test_samples_that_never_reach_perf_script_are_counted(machine: BusyMachine) -> None:
    machine.feed(sample(1) + sample(2))

    assert machine.backlog.discard() == 2


def leaf_kind(machine: BusyMachine, line: str) -> FrameKind:
    table = StackTable()
    parser = FrameParser(table, None, 100, None)
    parser.may_be_another_file = machine.backlog.files.has_changed_before_use
    (frame_id,) = parser.parse([line], EXITED_PID)
    return table.frame(frame_id).kind


def test_names_are_dropped_if_a_file_changes_before_perf_has_shown_that_it_read_it(
    machine: BusyMachine, program: Path
) -> None:
    machine.feed(run_of(program))
    machine.paths_once_free()
    rebuild(program)

    assert leaf_kind(machine, f"\t1fb2 never_ran ({program})") is FrameKind.UNKNOWN


def test_names_are_kept_if_a_file_changes_after_perf_has_read_it(
    machine: BusyMachine, program: Path
) -> None:
    machine.feed(run_of(program))
    machine.paths_once_free()
    leaf_kind(machine, f"\t1fb2 early ({program})")
    rebuild(program)

    assert leaf_kind(machine, f"\t2fb2 late ({program})") is FrameKind.NATIVE


def test_names_are_kept_if_the_changed_file_has_been_run_since(
    machine: BusyMachine, program: Path
) -> None:
    machine.feed(run_of(program))
    machine.paths_once_free()
    rebuild(program)
    machine.feed(run_of(program))

    assert leaf_kind(machine, f"\t1fb2 newer ({program})") is FrameKind.NATIVE
