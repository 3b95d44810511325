"""Tests keeping the list of targets up to date while processes start and exit."""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from subprocess import PIPE

import pytest
from msgspec.structs import replace

from kvtop.collectors import target_watch
from kvtop.collectors.oom_kills import OomKills
from kvtop.collectors.proc.machine_collector import MachineCollector
from kvtop.collectors.target_watch import MAX_LISTED, TargetWatch
from kvtop.linux.exit_events import FailedExits
from kvtop.model.events import (
    Event,
    LogLine,
    Marker,
    OomKill,
    StackSample,
    Target,
    TargetsChanged,
    ThreadExit,
    ThreadStart,
)
from kvtop.targets.attach import target_of
from kvtop.targets.rules import ProcessSelection
from tests.collectors.helpers import SPIN, of_kind, processes, read_line, running, send_line, until
from tests.environment import HOST_PIDS, Feature, needs

Process = subprocess.Popen[bytes]
PARENT = """
import subprocess, sys
for line in sys.stdin:
    if line == "start\\n":
        child = subprocess.Popen(["sleep", "60"])
        print(child.pid, flush=True)
    elif line == "end\\n":
        child.terminate()
        child.wait()
    elif line == "leave\\n":
        break
"""


@pytest.fixture
def parent() -> Iterator[Process]:
    """Start a process that creates and kills a child on request. Its children die with it."""
    command = [sys.executable, "-u", "-c", PARENT]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, process_group=0) as process:
        yield process
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def start_child(parent: Process) -> int:
    send_line(parent, b"start")
    return int(read_line(parent))


class Watched:
    """A TargetWatch and the events that it has emitted."""

    def __init__(
        self,
        targets: list[Target],
        selection: ProcessSelection = ProcessSelection(),  # noqa: B008
    ) -> None:
        self.events: list[Event] = []
        self.attached: list[tuple[int, ...]] = []
        self.watch = TargetWatch(targets, selection, self.attached.append)

    @property
    def targets(self) -> tuple[Target, ...]:
        return newest_targets(self.events)

    def running(self) -> AbstractAsyncContextManager[None]:
        return running(self.watch, self.events.append)


def newest_targets(events: list[Event]) -> tuple[Target, ...]:
    changes = of_kind(events, TargetsChanged)
    return changes[-1].targets if changes else ()


@pytest.mark.live
async def test_children_are_added_and_removed_under_their_parent(parent: Process) -> None:
    pid = parent.pid
    watched = Watched([target_of(pid)])
    async with watched.running():
        child = start_child(parent)
        await until(lambda: {t.pid for t in watched.targets} == {pid, child})
        assert {t.pid: t.parent for t in watched.targets} == {pid: None, child: pid}
        send_line(parent, b"end")
        await until(lambda: {t.pid for t in watched.targets} == {pid})
        lines = of_kind(watched.events, LogLine)
        assert any(line.text.startswith("started") for line in lines)
        assert any(line.text.startswith("exited") for line in lines)
        # Only the exit of a selected process gets a marker on the timelines.
        assert not of_kind(watched.events, Marker)


@pytest.mark.live
@pytest.mark.parametrize("is_selected_by_pid", [False, True])
def test_a_recycled_worker_gets_a_marker_only_if_it_was_selected_by_its_pid(
    is_selected_by_pid: bool,
) -> None:
    with processes(["sleep", "60"]) as (worker,):
        selection = (
            ProcessSelection((worker.pid,)) if is_selected_by_pid else ProcessSelection(unit="web")
        )
        watched = Watched([target_of(os.getpid()), target_of(worker.pid)], selection)
        worker.terminate()
        worker.wait()

    watched.watch.report_exits(watched.events.append)

    assert len(watched.targets) == 1
    assert bool(of_kind(watched.events, Marker)) is is_selected_by_pid


def may_listen_to_process_events() -> bool:
    netlink_connector, cn_idx_proc = 11, 1  # <linux/netlink.h>, <linux/connector.h>
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, netlink_connector) as listener:
            listener.bind((0, cn_idx_proc))
    except OSError:
        return False
    # A listener in another namespace gets no error, and no events.
    return HOST_PIDS.works and Path("/proc/net/connector").exists()


needs_process_events = needs(Feature("the kernel's process events", may_listen_to_process_events))


@pytest.mark.live
@needs_process_events
async def test_of_a_helper_only_a_crash_gets_a_marker() -> None:
    grep, sleep = ["grep", "word"], ["sleep", "60"]
    same_program = [sys.executable, "-c", "input()"]
    with processes(grep, sleep, sleep, same_program) as children:
        no_match, timed_out, crashed, worker = children
        resource.prlimit(crashed.pid, resource.RLIMIT_CORE, (0, 0))
        watched = Watched(
            [target_of(os.getpid()), *(target_of(child.pid) for child in children)],
            ProcessSelection((os.getpid(),)),
        )
        async with watched.running():
            await until(lambda: watched.watch._workers)
            no_match.communicate()
            timed_out.kill()
            timed_out.wait()
            crashed.send_signal(signal.SIGSEGV)
            worker.kill()
            await until(lambda: len(of_kind(watched.events, Marker)) >= 2)

    assert {marker.text.partition("(")[2] for marker in of_kind(watched.events, Marker)} == {
        f"{crashed.pid}) was killed by SIGSEGV",
        f"{worker.pid}) was killed by SIGKILL",
    }


@pytest.mark.live
@needs_process_events
async def test_a_worker_that_crashes_gets_a_marker(
    parent: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target_watch, "_MAX_HELPER_SECONDS", 0)
    watched = Watched([target_of(parent.pid)])
    async with watched.running():
        worker = start_child(parent)
        await until(lambda: len(watched.targets) == 2)
        os.kill(worker, signal.SIGKILL)
        [marker] = await until(lambda: of_kind(watched.events, Marker))

    assert marker.text == f"sleep({worker}) was killed by SIGKILL"


@pytest.mark.parametrize(
    ("wait_status", "text"),
    [
        (signal.SIGSEGV, "was killed by SIGSEGV"),
        (1 << 8, "exited with code 1"),
        (signal.SIGTERM, ""),
        (143 << 8, ""),
    ],
)
def test_being_told_to_stop_is_no_failure(wait_status: int, text: str) -> None:
    assert target_watch.describe_failed_exit(wait_status) == text


@pytest.mark.live
async def test_a_selected_process_gets_its_new_name_after_exec() -> None:
    with processes(["sh", "-c", "echo; read line; exec sleep 60"]) as (process,):
        read_line(process)
        watched = Watched([target_of(process.pid)])
        async with watched.running():
            send_line(process, b"go")
            (target,) = await until(lambda: watched.targets)

    assert (target.label, target.parent) == (f"sleep({process.pid})", None)


@pytest.mark.live
def test_a_script_keeps_its_name_when_env_executes_its_interpreter(tmp_path: Path) -> None:
    script = tmp_path / "a-tool-with-a-long-name"
    script.write_text("#!/usr/bin/env sh\necho; read line\n")
    script.chmod(0o755)
    with processes([script]) as (process,):
        read_line(process)
        target = replace(target_of(process.pid), label=f"{script.name}({process.pid})")

        assert not target_watch._has_new_name(target)


@pytest.mark.live
async def test_children_that_predate_perf_are_not_targets(parent: Process) -> None:
    start_child(parent)
    watched = Watched([target_of(parent.pid)])
    async with watched.running():
        new = start_child(parent)
        await until(lambda: watched.targets)
        assert {t.pid for t in watched.targets} == {parent.pid, new}


@pytest.mark.live
async def test_a_full_list_is_reported_once(parent: Process) -> None:
    """Threads fill the list in place of processes, because they have /proc directories too."""
    end = threading.Event()
    threads = [threading.Thread(target=end.wait) for _ in range(MAX_LISTED - 2)]
    for thread in threads:
        thread.start()
    target = target_of(parent.pid)
    watched = Watched([target, *(replace(target, pid=t.native_id or 0) for t in threads)])
    children = {start_child(parent), start_child(parent)}
    try:
        async with watched.running():
            await until(lambda: len(watched.targets) == MAX_LISTED)
            (listed,) = children & {target.pid for target in watched.targets}
            os.kill(listed, 9)
            await until(lambda: children - {listed} < {target.pid for target in watched.targets})
            assert sum("more than" in line.text for line in of_kind(watched.events, LogLine)) == 1
    finally:
        end.set()


@pytest.mark.live
async def test_a_child_is_renamed_after_exec(parent: Process) -> None:
    code = "import os, sys; sys.stdin.readline(); os.execvp('sleep', ['sleep', '60'])"
    watched = Watched([target_of(parent.pid)])
    async with watched.running():
        with processes([sys.executable, "-c", code]) as (child,):
            watched.watch.add_sampled([StackSample(1.0, child.pid, child.pid, "x", "e", 1, 0)])
            await until(lambda: child.pid in {t.pid for t in watched.targets})
            send_line(child, b"")
            await until(lambda: f"sleep({child.pid})" in {t.label for t in watched.targets})


@pytest.mark.live
async def test_an_orphaned_child_becomes_a_top_level_target(parent: Process) -> None:
    watched = Watched([target_of(parent.pid)])
    async with watched.running():
        child = start_child(parent)
        await until(lambda: len(watched.targets) == 2)
        send_line(parent, b"leave")
        parent.wait()
        await until(lambda: [t.pid for t in watched.targets] == [child])
        assert watched.targets[0].parent is None
        markers = of_kind(watched.events, Marker)
        assert [marker.text for marker in markers] == [f"{markers[0].label} exited"]


@pytest.mark.live
async def test_a_later_match_of_the_selection_is_attached_to() -> None:
    mark = f"kvtop-{uuid.uuid4().hex}"
    argv = [sys.executable, "-c", "import time; time.sleep(60)", mark]
    with processes(argv) as (first,):
        watched = Watched([target_of(first.pid)], ProcessSelection(name=mark))
        async with watched.running():
            # This is not a child of the first, so perf does not follow it on its own.
            with processes(argv) as (second,):
                await until(lambda: watched.attached)
                assert watched.attached[-1] == (first.pid, second.pid)
                assert {t.pid for t in watched.targets} == {first.pid, second.pid}


@pytest.mark.live
async def test_a_system_wide_run_lists_the_busiest_processes() -> None:
    events: list[Event] = []
    with processes(SPIN) as (busy,):
        async with running(MachineCollector(), events.append):
            await until(lambda: busy.pid in {target.pid for target in newest_targets(events)})
            busy.kill()
            busy.wait()
            await until(lambda: busy.pid not in {target.pid for target in newest_targets(events)})


@pytest.mark.live
@pytest.mark.parametrize(
    ("wait_status", "signals"),
    [
        (signal.SIGABRT, ["SIGABRT"]),
        (signal.SIGPIPE, []),
        (signal.SIGTERM, []),
        (signal.SIGKILL, []),
        (0, []),
    ],
)
def test_a_brief_child_gets_one_marker_if_it_crashes(wait_status: int, signals: list[str]) -> None:
    watched = Watched([target_of(os.getpid())])
    child = 1 << 22
    watched.watch.add_life_events([ThreadStart(1.0, child, child, "convert", os.getpid())])

    for _source in range(2):
        watched.watch.add_life_events([ThreadExit(1.1, child, child, wait_status)])
        watched.watch.report_exits(watched.events.append)

    assert [marker.signal for marker in of_kind(watched.events, Marker)] == signals


@pytest.mark.live
@pytest.mark.parametrize(("had_exited_before", "markers"), [(False, 1), (True, 0)])
def test_an_oom_kill_is_a_childs_only_while_it_has_that_pid(
    had_exited_before: bool, markers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    watched = Watched([target_of(os.getpid())])
    child = 1 << 22
    start = ThreadStart(1.0, child, child, "convert", os.getpid())
    watched.watch.add_life_events([start, ThreadExit(1.1, child, child)])
    if had_exited_before:
        watched.watch.report_exits(watched.events.append)

    monkeypatch.setattr(OomKills, "read", lambda self: [OomKill(child, is_of_cgroup=True)])
    watched.watch.report_exits(watched.events.append)

    assert len(of_kind(watched.events, Marker)) == markers


@pytest.mark.live
def test_a_brief_childs_crash_is_reported_after_an_exit_without_a_status() -> None:
    watched = Watched([target_of(os.getpid())])
    child = 1 << 22
    start = ThreadStart(1.0, child, child, "convert", os.getpid())
    watched.watch.add_life_events([start, ThreadExit(1.1, child, child)])
    watched.watch.report_exits(watched.events.append)

    watched.watch.add_life_events([ThreadExit(1.1, child, child, signal.SIGABRT)])
    watched.watch.report_exits(watched.events.append)

    assert [marker.signal for marker in of_kind(watched.events, Marker)] == ["SIGABRT"]


def watch_until_a_worker_is_long_gone() -> tuple[Watched, int]:
    """Return a watch that has polled three times since a worker's exit, and that worker's PID."""
    with processes(SPIN) as (worker,):
        watched = Watched([target_of(os.getpid()), target_of(worker.pid)])
        worker.kill()
        worker.wait()
    for _poll in range(3):
        watched.watch.report_exits(watched.events.append)
    return watched, worker.pid


@pytest.mark.live
def test_a_workers_failure_is_reported_however_late_its_life_events_arrive() -> None:
    forked_at = time.monotonic()
    watched, pid = watch_until_a_worker_is_long_gone()

    start = ThreadStart(forked_at, pid, pid, "python", os.getpid())
    watched.watch.add_life_events([start, ThreadExit(forked_at, pid, pid, signal.SIGKILL)])
    watched.watch.report_exits(watched.events.append)

    assert [marker.signal for marker in of_kind(watched.events, Marker)] == ["SIGKILL"]


@pytest.mark.live
def test_a_worker_does_not_get_the_status_of_a_later_child_with_its_pid() -> None:
    watched, pid = watch_until_a_worker_is_long_gone()
    forked_at = time.monotonic()

    start = ThreadStart(forked_at, pid, pid, "grep", os.getpid())
    watched.watch.add_life_events([start, ThreadExit(forked_at, pid, pid, signal.SIGKILL)])
    watched.watch.report_exits(watched.events.append)

    assert not of_kind(watched.events, Marker)


@pytest.mark.live
def test_a_worker_does_not_get_the_status_of_a_later_stranger_with_its_pid(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    watched, pid = watch_until_a_worker_is_long_gone()

    monkeypatch.setattr(FailedExits, "read", lambda self: {pid: signal.SIGSEGV})
    watched.watch.report_exits(watched.events.append)

    assert not of_kind(watched.events, Marker)
