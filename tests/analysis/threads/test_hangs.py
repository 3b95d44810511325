"""Which threads are stuck, and where their chain of waits ends."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.analysis.threads.hangs import find_hangs
from kvtop.analysis.threads.stacks import ThreadStack
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.model.events import Holder, KernelState, OnSocket, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin
from kvtop.model.profile.frames import make_frame
from tests.factories.activity import process_activity

JOB = ProcessTotals("job", 1, 10.0, {}, [])
CHILD = ProcessTotals("child", 20, 10.0, {}, [])
SERVER = replace(
    JOB, intervals=[process_activity(time=1.0, interval=1.0, label="job", pid=1, polls=5)]
)


def thread(
    tid: int,
    state: ThreadState,
    channel: KernelState,
    holder: Holder | None = None,
    process: ProcessTotals = JOB,
) -> ThreadStack:
    traits = StackTraits(make_frame(f"function_{tid}", "job"), origin=CodeOrigin.APPLICATION)
    return ThreadStack(process, tid, "", state, None, traits, channel, True, holder=holder)


def locked_out(tid: int, by: int) -> ThreadStack:
    return thread(tid, ThreadState.LOCK, KernelState.MUTEX, Holder(tid, JOB.pid, by))


def calling(tid: int, process: ProcessTotals = JOB) -> ThreadStack:
    stack = thread(tid, ThreadState.UPSTREAM, KernelState.PEER, process=process)
    return replace(stack, waits_on=OnSocket("10.0.0.5:80"))


def first_hang(*stacks: ThreadStack) -> tuple[list[int], list[int], bool]:
    """Return the ends, the other waiters, and whether it is a deadlock."""
    hang = find_hangs(stacks)[0]
    ends, waiters = ([stack.tid for stack in group] for group in (hang.ends, hang.waiters))
    return sorted(ends), sorted(waiters), hang.is_deadlock


def test_a_cycle_is_a_deadlock_and_those_behind_it_are_no_part_of_it() -> None:
    stacks = locked_out(3, by=1), locked_out(1, by=2), locked_out(2, by=1)
    assert first_hang(*stacks) == ([1, 2], [3], True)


def test_a_thread_can_wait_for_itself() -> None:
    assert first_hang(locked_out(1, by=1)) == ([1], [], True)


def test_a_cycle_with_a_timeout_is_no_deadlock() -> None:
    timed = replace(locked_out(2, by=1), channel=KernelState.FUTEX_TIMED)
    assert first_hang(locked_out(1, by=2), timed) == ([1, 2], [], False)


def test_a_python_lock_that_another_thread_may_release_is_no_deadlock() -> None:
    own = locked_out(1, by=1)
    own = replace(own, traits=replace(own.traits, hides_builtins=True))
    assert first_hang(own, thread(2, ThreadState.IDLE, KernelState.SLEEP)) == ([1], [], False)


@pytest.mark.parametrize(("io_bytes", "is_stuck"), [(0, True), (20, False)])
def test_a_full_pipe_is_a_hang_unless_its_reader_reads(io_bytes: int, is_stuck: bool) -> None:
    reading = process_activity(time=1.0, interval=1.0, label="child", pid=20)
    reading = replace(reading, io=replace(reading.io, total_bytes=io_bytes))
    reader = thread(
        20, ThreadState.IDLE, KernelState.SLEEP, None, replace(CHILD, intervals=[reading])
    )
    writer = thread(1, ThreadState.OUTPUT, KernelState.PIPE, Holder(1, CHILD.pid))
    assert bool(find_hangs([writer, reader])) is is_stuck


def test_a_stopped_reader_ends_the_chain() -> None:
    reader = thread(20, ThreadState.STOPPED, KernelState.STOPPED, None, CHILD)
    writer = thread(1, ThreadState.OUTPUT, KernelState.PIPE, Holder(1, CHILD.pid))
    assert first_hang(writer, reader) == ([20], [1], False)


def test_locks_without_known_owners_are_no_deadlock() -> None:
    stacks = [thread(tid, ThreadState.LOCK, KernelState.MUTEX) for tid in (1, 2)]
    assert not any(hang.is_deadlock for hang in find_hangs(stacks))


def test_a_holder_that_has_run_ends_the_chain() -> None:
    holder = replace(thread(2, ThreadState.ON_CPU, KernelState.RUNNING), is_still=False)
    assert first_hang(locked_out(1, by=2), holder) == ([2], [1], False)


def test_a_wait_for_the_outside_comes_before_locks_whose_owners_are_unknown() -> None:
    assert first_hang(thread(1, ThreadState.LOCK, KernelState.MUTEX), calling(2))[0] == [2]


def test_a_call_to_its_own_process_does_not_lead_to_the_threads_behind_it() -> None:
    caller = replace(calling(2), holder=Holder(2, JOB.pid))
    assert first_hang(thread(1, ThreadState.LOCK, KernelState.MUTEX), caller)[0] == [2]


def test_a_thread_that_has_run_is_not_stuck() -> None:
    assert find_hangs([replace(calling(1), is_still=False)]) == []


def test_a_parent_that_waits_for_a_working_child_is_not_stuck() -> None:
    parent = thread(1, ThreadState.CHILD, KernelState.CHILD, Holder(1, CHILD.pid))
    child = replace(
        thread(20, ThreadState.ON_CPU, KernelState.RUNNING, None, CHILD), is_still=False
    )
    assert find_hangs([parent, child]) == []


@pytest.mark.parametrize("has_other_thread", [False, True])
def test_a_child_that_reads_from_its_waiting_parent_hangs_unless_a_thread_could_write(
    has_other_thread: bool,
) -> None:
    stacks = [
        thread(1, ThreadState.IDLE, KernelState.CHILD, Holder(1, CHILD.pid)),
        thread(20, ThreadState.IDLE, KernelState.OTHER, Holder(20, JOB.pid), CHILD),
        *[thread(2, ThreadState.IDLE, KernelState.FUTEX)] * has_other_thread,
    ]
    assert [hang.is_deadlock for hang in find_hangs(stacks)] == [True] * (not has_other_thread)


def test_two_servers_that_call_each_other_are_no_certain_deadlock() -> None:
    first = replace(calling(1), holder=Holder(1, CHILD.pid))
    second = replace(calling(20, CHILD), holder=Holder(20, JOB.pid))
    assert first_hang(first, second) == ([1, 20], [], False)


@pytest.mark.parametrize("is_handler", [False, True])
def test_a_servers_long_call_is_a_hang_only_in_a_handler(is_handler: bool) -> None:
    stack = calling(1, SERVER)
    stack = replace(stack, traits=replace(stack.traits, is_callback=is_handler))
    assert bool(find_hangs([stack])) is is_handler


@pytest.mark.parametrize(
    ("calls", "is_stuck"),
    [("get>HTTPConnection.getresponse", True), ("Response.iter_lines>HTTPResponse.read", False)],
)
def test_a_client_that_has_received_last_is_stuck_unless_it_reads_a_stream(
    calls: str, is_stuck: bool
) -> None:
    stack = replace(calling(1), channel=KernelState.OTHER)
    stack = replace(stack, traits=replace(stack.traits, is_client=True, callee_path=calls))
    assert bool(find_hangs([stack])) is is_stuck
