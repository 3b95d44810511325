"""The account of time: nothing is lost in it, and real threads are where they say they are."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.wall_time.breakdown import Accountant, divide_waits, entries
from kvtop.analysis.wall_time.process_totals import add_up
from kvtop.analysis.wall_time.wait_state import State
from kvtop.events import WaitChannel
from kvtop.profile.frames import Frame, FrameKind
from kvtop.recording.player import Player
from kvtop.recording.reader import Recording
from tests.factories.run import make_state

WAITS = st.sampled_from([WaitChannel.SLEEP, WaitChannel.PEER, WaitChannel.FUTEX, WaitChannel.DISK])
SECONDS = st.floats(0.01, 1000)


@given(
    st.dictionaries(WAITS, SECONDS, min_size=1),
    st.dictionaries(st.integers(0, 9), st.integers(1, 10_000)),
    st.dictionaries(st.integers(0, 9), st.lists(WAITS, max_size=2, unique=True)),
)
def test_no_second_is_lost_or_counted_twice(
    waits: dict[WaitChannel, float], stacks: dict[int, int], fits: dict[int, list[WaitChannel]]
) -> None:
    found = list(divide_waits(waits, stacks, lambda stack: tuple(fits.get(stack, ()))))
    for doing, seconds in waits.items():
        assert sum(n for one, _, n in found if one is doing) == pytest.approx(seconds)
    whole = sum(stacks.values())
    for stack, n in stacks.items():
        part = sum(seconds for _, one, seconds in found if one == stack)
        assert part == pytest.approx(sum(waits.values()) * n / whole)


PROGRAM = """
import fcntl, os, queue, socket, subprocess, tempfile, threading, time
turn = lock = threading.Lock(); ends = socket.socketpair()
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
print(1, flush=True)
time.sleep(60)
"""
STATES = {
    "compute": State.COMPUTES,
    "wait_for_lock": State.LOCK,
    "take_turn": State.LOCK,
    "wait_for_file": State.FILE_LOCK,
    "wait_for_reader": State.OUTPUT,
    "wait_for_child": State.CHILD,
}


@pytest.mark.e2e
def test_real_threads_are_where_they_say_they_are(tmp_path: Path) -> None:
    program = tmp_path / "threads.py"
    program.write_text(PROGRAM)
    recording = tmp_path / "run.kvtop"
    with subprocess.Popen([sys.executable, program], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        kvtop = [sys.executable, "-m", "kvtop", "--attach", str(process.pid), "--once"]
        subprocess.run(
            [*kvtop, "--duration", "8", "--record", str(recording)],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        for one in (*psutil.Process(process.pid).children(), process):
            one.kill()
    player = Player(Recording.open(recording))
    player.seek(player.end)
    activity = player.state.activity
    start, end = activity.machine[0].time, activity.machine[-1].time
    processes = [
        one for told in activity.processes.values() if (one := add_up(told, start, end)) is not None
    ]
    holders = {told.lock_holder for one in processes for told in one.intervals}
    assert any(one.endswith(f"(PID {process.pid})") for one in holders)
    accountant = Accountant(player.state)
    account = accountant.account(processes, start, end)
    clock = sum(told.thread_count * told.interval for one in processes for told in one.intervals)
    assert account.seconds == pytest.approx(clock, rel=0.03)
    assert sum(one.seconds for one in account.slices) == pytest.approx(clock, rel=0.03)
    ran = sum(thread.ran for one in processes for thread in one.threads.values())
    computed = sum(one.seconds for one in account.slices if one.state is State.COMPUTES)
    assert computed == pytest.approx(ran, rel=0.03)
    active = entries(account.active)
    found = {one.function.symbol: one for one in active[::-1] if one.function and one.share > 0.01}
    assert {name: found[name].state for name in STATES} == STATES
    assert "hold" not in found, "it waits for work"


def test_what_a_function_calls_is_of_libraries() -> None:
    state = make_state()
    frames = [
        Frame(name, "", FrameKind.MANAGED, file)
        for name, file in (
            ("prices", "/srv/shop.py"),
            ("prices.<locals>.<dictcomp>", "/srv/shop.py"),
            ("JSONDecoder.decode", "/usr/lib/python3.11/json/decoder.py"),
        )
    ]
    of = [state.table.stack_id([state.table.intern(one) for one in frames[:n]]) for n in (2, 3)]
    calls = [Accountant(state).summary(stack).calls for stack in of]
    assert calls == [(), ("json.JSONDecoder.decode",)]
