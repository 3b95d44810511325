"""The wall-time breakdown loses no time, and finds real threads in the right state."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

import psutil
import pytest

from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.breakdown import Breakdown
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.rows import BreakdownRow, breakdown_rows
from kvtop.analysis.wall_time.slices import total_seconds
from kvtop.formats.recording.player import Player
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import OTHER_THREADS, ThreadState
from kvtop.model.profile.ring import SampleFilter

pytestmark = pytest.mark.live

PROGRAM = """
import fcntl, os, queue, subprocess, tempfile, threading, time

turn = lock = threading.Lock()
file = tempfile.TemporaryFile()

def compute():
    while True: sum(range(1000))
def hold():
    with lock: queue.Queue().get()
def wait_for_lock():
    for _ in range(9): lock.acquire()
def take_turn():
    with turn: pass
def wait_for_file():
    other = os.open(f"/proc/self/fd/{file.fileno()}", os.O_RDWR)
    fcntl.flock(other, fcntl.LOCK_EX)
def wait_for_reader():
    os.write(os.pipe()[1], bytes(1 << 20))
def wait_for_child():
    subprocess.run(["sh", "-c", "while kill -0 $PPID; do :; done"])

fcntl.flock(file, fcntl.LOCK_EX)
for work in hold, compute, wait_for_lock, take_turn, wait_for_file, wait_for_reader, wait_for_child:
    threading.Thread(target=work, daemon=True).start()
    time.sleep(0.1)
print("ready", flush=True)
time.sleep(60)
"""
TOLERANCE = 0.03
MIN_ROW_SHARE = 0.01


class RecordedProgram(NamedTuple):
    pid: int
    processes: Sequence[ProcessTotals]
    breakdown: Breakdown

    @property
    def rows(self) -> dict[str, BreakdownRow]:
        """The largest active row of each function."""
        return {
            row.function.symbol: row
            for row in reversed(breakdown_rows(self.breakdown.active))
            if row.state is not ThreadState.RUNNABLE
            if row.function is not None and row.share > MIN_ROW_SHARE
        }


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> RecordedProgram:
    """Record a real program that has one thread in each state."""
    directory = tmp_path_factory.mktemp("breakdown")
    script, recording = directory / "threads.py", directory / "run.kvtop"
    script.write_text(PROGRAM)
    with subprocess.Popen([sys.executable, script], stdout=subprocess.PIPE) as target:
        try:
            assert target.stdout is not None and target.stdout.readline()
            command = [sys.executable, "-m", "kvtop", "--attach", str(target.pid), "--once"]
            command += ["--duration", "8", "--record", str(recording)]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        finally:
            for process in (*psutil.Process(target.pid).children(), target):
                process.kill()

    player = Player(Recording.open(recording))
    player.seek(player.end)
    activity = player.state.activity
    start, end = activity.machine[0].time, activity.machine[-1].time
    timeline, span = timeline_of(player.state), SampleFilter(start, end)
    processes, breakdown = timeline.processes(span), timeline.breakdown(span)
    return RecordedProgram(target.pid, processes, breakdown)


@pytest.mark.slow
def test_slices_add_up_to_the_lifetime_of_all_threads(program: RecordedProgram) -> None:
    intervals = [interval for process in program.processes for interval in process.intervals]
    lifetime = sum(interval.thread_count * interval.interval for interval in intervals)

    assert program.breakdown.seconds == pytest.approx(lifetime, rel=TOLERANCE)
    assert total_seconds(program.breakdown.slices) == pytest.approx(lifetime, rel=TOLERANCE)


def test_on_cpu_slices_add_up_to_the_schedulers_cpu_time(program: RecordedProgram) -> None:
    threads = [
        thread
        for process in program.processes
        for interval in process.intervals
        for thread in interval.threads
        # Every thread is listed, so the rest is only the skew of the process's own counter.
        if thread.tid != OTHER_THREADS
    ]
    on_cpu = [piece for piece in program.breakdown.slices if piece.state is ThreadState.ON_CPU]

    cpu_seconds = sum(thread.cpu_seconds for thread in threads)
    assert total_seconds(on_cpu) == pytest.approx(cpu_seconds, rel=TOLERANCE)


@pytest.mark.parametrize(
    ("function", "state"),
    [
        ("compute", ThreadState.ON_CPU),
        ("wait_for_lock", ThreadState.LOCK),
        ("take_turn", ThreadState.LOCK),
        ("wait_for_file", ThreadState.FILE_LOCK),
        ("wait_for_reader", ThreadState.OUTPUT),
        ("wait_for_child", ThreadState.CHILD),
    ],
)
def test_each_function_has_the_state_of_its_thread(
    program: RecordedProgram, function: str, state: ThreadState
) -> None:
    assert program.rows[function].state is state


def test_a_thread_that_waits_for_work_is_idle(program: RecordedProgram) -> None:
    assert "hold" not in program.rows


def test_the_holder_of_a_file_lock_is_identified(program: RecordedProgram) -> None:
    holders = {
        interval.lock_holder for process in program.processes for interval in process.intervals
    }
    assert any(holder.endswith(f"(PID {program.pid})") for holder in holders)
