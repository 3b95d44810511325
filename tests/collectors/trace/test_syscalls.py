"""Tests the system call view, on synthetic events and on a program whose calls are known."""

from __future__ import annotations

import errno
import os
import re
import socket
import struct
import sys
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.trace.syscalls import OpenFiles, Syscalls, error_name
from kvtop.collectors.trace.tracepoints import Field, TracepointFormat
from kvtop.linux.syscall_names import names
from kvtop.model.events import Event
from kvtop.model.events.trace import SyscallRow, TraceReading
from tests.collectors.helpers import of_kind, processes, read_line, running, send_line, until
from tests.environment import TRACEPOINTS, needs

ENTER, EXIT = 443, 442
MS = 1_000_000


def make_collector() -> Syscalls:
    collector = Syscalls([1])
    number = Field(8, 8, True)
    collector.prepare(
        {
            "raw_syscalls:sys_enter": TracepointFormat(
                ENTER, {"id": number, "args": Field(16, 48, False)}
            ),
            "raw_syscalls:sys_exit": TracepointFormat(
                EXIT, {"id": number, "ret": Field(16, 8, True)}
            ),
        }
    )
    return collector


def enter(time_ns: int, tid: int, number: int, fd: int = 0) -> TraceEvent:
    raw = struct.pack("=HBBiq6Q", ENTER, 0, 0, 0, number, fd, 0, 0, 0, 0, 0)
    return TraceEvent(time_ns, ENTER, 1, tid, raw)


def leave(time_ns: int, tid: int, number: int, returned: int = 0) -> TraceEvent:
    raw = struct.pack("=HBBiqq", EXIT, 0, 0, 0, number, returned)
    return TraceEvent(time_ns, EXIT, 1, tid, raw)


def rows(collector: Syscalls) -> dict[tuple[int, str], SyscallRow]:
    collector.end_slice(1.0, 1.0)
    return {(row.tid, row.call): row for row in collector.rows()}


@pytest.mark.live
def test_a_call_lasts_from_its_entry_to_its_return_in_the_same_thread() -> None:
    collector = make_collector()
    futex = next(number for number, name in names().items() if name == "futex")
    collector.take(
        [
            enter(0, 10, futex),
            enter(MS, 11, futex),
            leave(3 * MS, 10, futex, -errno.EAGAIN),
            leave(5 * MS, 11, futex),
            leave(6 * MS, 12, futex, -516),
        ]
    )
    results = rows(collector)
    first = results[10, "futex"]
    assert first.calls.total == 0.003 and first.errors == (("EAGAIN", 1),)
    assert results[11, "futex"].calls.longest == 0.004 and not results[11, "futex"].errors
    # This call began before the recording, so it is counted but not timed.
    late = results[12, "futex"]
    assert late.calls.count == 1 and late.calls.timed == 0 and late.calls.longest is None
    assert late.errors == (("ERESTART_RESTARTBLOCK", 1),)


@pytest.mark.live
def test_nothing_is_timed_across_a_gap() -> None:
    collector = make_collector()
    collector.take([enter(0, 10, 202), TraceEvent(5, GAP, 0, 0, b""), leave(MS, 10, 202)])
    (row,) = rows(collector).values()
    assert row.calls.count == 1 and row.calls.timed == 0


@pytest.mark.live
@given(
    st.lists(
        st.tuples(
            st.sampled_from([ENTER, EXIT, GAP, 7]),
            st.integers(0, 3),
            st.binary(max_size=80),
            st.integers(0, 1 << 62),
        )
    )
)
def test_any_events_make_printable_rows(events: list[tuple[int, int, bytes, int]]) -> None:
    collector = make_collector()
    collector.take([TraceEvent(time_ns, kind, 1, tid, raw) for kind, tid, raw, time_ns in events])
    for row in rows(collector).values():
        assert (row.comm + row.call + row.file).isprintable()
        assert row.calls.timed <= row.calls.count


def test_names_match_the_kernel_headers() -> None:
    header = Path("/usr/include/x86_64-linux-gnu/asm/unistd_64.h")
    if not header.exists():
        pytest.skip("no kernel headers")
    results = re.findall(r"#define __NR_(\w+)\s+(\d+)", header.read_text())
    known = names("x86_64")
    assert all(known.get(int(number), name) == name for name, number in results)


def test_names_depend_on_the_architecture() -> None:
    assert names("aarch64")[84] == "sync_file_range"
    assert names("sparc") == {}


def test_errors_are_named_or_else_shown_as_numbers() -> None:
    assert error_name(errno.EBADF) == "EBADF"
    assert error_name(4000) == "4000"


@pytest.mark.live
@needs(TRACEPOINTS)
def test_a_call_does_not_get_the_file_that_has_reused_its_descriptor(tmp_path: Path) -> None:
    collector, numbers = make_collector(), {name: number for number, name in names().items()}
    with (tmp_path / "later").open("w") as file:
        events = [
            event._replace(pid=os.getpid())
            for time_ns, call in enumerate(("pread64", "close", "pwrite64"))
            for event in (
                enter(time_ns, 10, numbers[call], file.fileno()),
                leave(time_ns, 10, numbers[call]),
            )
        ]
        collector.take(events)

    files = {call: row.file for (_, call), row in rows(collector).items()}
    assert files == {"pread64": "", "close": "", "pwrite64": str(tmp_path / "later")}


@pytest.mark.live
def test_descriptors_have_the_names_of_files_and_sockets(tmp_path: Path) -> None:
    files = OpenFiles()
    with (tmp_path / "data\x1b[31m").open("w") as file, socket.create_server(("127.0.0.1", 0)) as s:
        name = files.look_up(os.getpid(), file.fileno()).name
        assert name.endswith("data\\x1b[31m") and name.isprintable()
        assert files.look_up(os.getpid(), s.fileno()).name == f"tcp 127.0.0.1:{s.getsockname()[1]}"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "s"))
        assert OpenFiles().look_up(os.getpid(), server.fileno()).name == f"unix {tmp_path / 's'}"
    assert OpenFiles().look_up(os.getpid(), 99_999).name == ""


PROGRAM = """
import os, sys
out = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
sys.stdin.readline()
for _ in range(300): os.write(out, b"x")
for _ in range(7):
    try: os.fsync(999)
    except OSError: pass
sys.stdin.readline()
"""


@pytest.mark.live
@needs(TRACEPOINTS)
async def test_every_call_of_a_known_program_is_counted(tmp_path: Path) -> None:
    path = tmp_path / "written"
    events: list[Event] = []
    with processes([sys.executable, "-c", PROGRAM, str(path)]) as (program,):
        collector = Syscalls([program.pid])

        def latest_rows() -> dict[tuple[str, str], SyscallRow]:
            readings = [event for event in events if isinstance(event, TraceReading)]
            if not readings:
                return {}
            results = [row for row in readings[-1].rows if isinstance(row, SyscallRow)]
            return {(row.call, row.file): row for row in results}

        async with running(collector, events.append):
            # From here on, recording is continuous.
            await until(
                lambda: (
                    collector._stream is not None
                    and collector._stream.timer.recorded_seconds(0, time.monotonic()) > 1.5
                )
            )
            send_line(program, b"")
            await until(
                lambda: ("fsync", "") in latest_rows() and ("write", str(path)) in latest_rows()
            )
            await until(lambda: latest_rows()["fsync", ""].calls.count == 7)
            assert collector.child_pids
    results = latest_rows()
    written = results["write", str(path)]
    assert written.calls.count == written.calls.timed == 300 and not written.errors
    assert results["fsync", ""].errors == (("EBADF", 7),)


@pytest.mark.live
@pytest.mark.alone
@needs(TRACEPOINTS)
async def test_a_flood_of_calls_is_recorded_in_bursts_and_loses_nothing() -> None:
    """The flood fills perf's buffer in about 30 ms, so a burst of 20 ms must end on time."""
    events: list[Event] = []
    with processes([sys.executable, "-c", "import os\nwhile True: os.getppid()"]) as (program,):
        async with running(Syscalls([program.pid]), events.append):
            await until(lambda: len(of_kind(events, TraceReading)) >= 3)

    coverage = of_kind(events, TraceReading)[-1].coverage
    assert coverage.share < 0.5
    assert not coverage.lost


COUNTED_FLOOD = """
import os, sys, threading, time
calls = 0
def flood():
    global calls
    while True:
        for _ in range(1000):
            os.getppid()
        calls += 1000
threading.Thread(target=flood, daemon=True).start()
for _ in sys.stdin:
    print(calls, time.monotonic(), flush=True)
"""


@pytest.mark.live
@pytest.mark.slow
@needs(TRACEPOINTS)
async def test_the_rate_of_a_flood_is_the_programs_own_although_bursts_slow_it() -> None:
    events: list[Event] = []
    with processes([sys.executable, "-c", COUNTED_FLOOD]) as (program,):

        def progress() -> list[float]:
            send_line(program, b"")
            return list(map(float, read_line(program).split()))

        async with running(Syscalls([program.pid]), events.append):
            calls_before, began = progress()
            await until(lambda: len(of_kind(events, TraceReading)) >= 4)
            calls, ended = progress()

    reading = of_kind(events, TraceReading)[-1]
    counted = sum(row.calls.count for row in reading.rows if isinstance(row, SyscallRow))
    own_rate = (calls - calls_before) / (ended - began)
    assert reading.coverage.per_second(counted) == pytest.approx(own_rate, rel=0.5)
