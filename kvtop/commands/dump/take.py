"""Runs the steps of a thread dump."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from kvtop.collectors.proc.holders import HolderSearch
from kvtop.collectors.proc.process import ProcessMonitor
from kvtop.collectors.proc.sockets import Sockets
from kvtop.collectors.proc.thread_state import RUNNING, WaitClassifier
from kvtop.collectors.runtime_sampler.frames import frame_at
from kvtop.collectors.runtime_sampler.protocol import LocationRow
from kvtop.collectors.source_code import SourceError, read_source
from kvtop.commands.dump.native_names import NativeNames
from kvtop.commands.dump.reader_client import ReaderClient
from kvtop.commands.dump.threads import ProcessThreads
from kvtop.linux.procfs import MAX_DESCRIPTORS, descriptors, live_task, proc_link, read_stat
from kvtop.model.events import ALL_EXITED, Target
from kvtop.model.profile.application import with_application
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import Frame
from kvtop.model.runtimes import PYTHON, Runtime
from kvtop.model.thread_dump import SeenProcess, SeenStack, ThreadDump
from kvtop.runtimes.interface import Location
from kvtop.symbols.gopclntab import is_go_program
from kvtop.symbols.mapped_scripts import MAPPED_SCRIPTS
from kvtop.symbols.source_permissions import NAMED_FILES
lazy from kvtop.collectors.async_tasks import read_task_stacks, task_reader

_MAX_SECONDS_PER_STEP = 10.0
"""Time limit for reading all stacks, and again for symbolizing them. Ten thousand threads take a
few seconds."""
_OUT_OF_TIME = f"Some stacks or names are missing: they took over {_MAX_SECONDS_PER_STEP:g} s."
_ATTEMPTS_FOR_HOLDERS = 3
"""Number of attempts to read a consistent set of lock holders. A JVM thread occasionally wakes up
to retry a monitor, even in a deadlock."""


def take_thread_dump(
    targets: Sequence[Target], reader: ReaderClient, still_seconds: float = 0.0
) -> ThreadDump:
    """Return a thread dump of the targets.

    A thread is marked as blocked (`is_still`) only if it stays in the same wait for
    ``still_seconds``.
    """
    sockets, deadline = Sockets(), time.monotonic() + _MAX_SECONDS_PER_STEP
    monitors, classifier = _start_monitors(targets, sockets), WaitClassifier(sockets)
    processes = [ProcessThreads(t, reader, classifier) for t in targets if t.pid in monitors]
    started_at, tasks = time.monotonic(), {}
    for process in processes:
        if time.monotonic() < deadline:
            process.read_stacks(deadline)
    _read_holders(processes, sockets, still_seconds)
    seconds = time.monotonic() - started_at
    for thread in (thread for process in processes for thread in process.threads):
        thread.seen.has_run = thread.wait == RUNNING or thread.counters() != thread.first_counters
        thread.seen.state, thread.seen.waits_on = thread.wait.state, thread.wait.waits_on
    for process in processes:
        tasks[process.pid] = _read_tasks(process) if time.monotonic() < deadline else []
    notes = [note for process in processes for note in process.notes]
    is_late = time.monotonic() > deadline

    seen = [
        SeenProcess(
            monitors[process.pid].read_activity(stat, time.monotonic(), seconds),
            [thread.seen for thread in process.threads if thread.counters()],
            tasks[process.pid],
        )
        for process in processes
        if (stat := read_stat(process.pid)) is not None and not stat.ended
    ]
    deadline = time.monotonic() + _MAX_SECONDS_PER_STEP
    notes += _name_stacks(processes, deadline)
    commands = {target.pid: target.command for target in targets}
    seen = [_with_application(process, commands[process.activity.pid]) for process in seen]
    lines = _read_source_lines(seen, deadline)
    if is_late or time.monotonic() > deadline:
        notes.append(_OUT_OF_TIME)
    return ThreadDump(seen, seconds, lines, list(dict.fromkeys(notes)) if seen else [ALL_EXITED])


def _start_monitors(targets: Iterable[Target], sockets: Sockets) -> dict[int, ProcessMonitor]:
    """Return a monitor for each PID, with its connections already read.

    The connections distinguish a server's wait for work from a wait for a response.
    """
    monitors, now = {}, time.monotonic()
    for target in targets:
        if (stat := read_stat(target.pid)) is not None:
            sockets.refresh(target.pid, now)
            monitor = ProcessMonitor(target.label, target.pid, stat, sockets, lambda *_: None)
            monitor.network.read(now)  # This finds the ports to poll.
            monitor.network.poll(now)
            monitors[target.pid] = monitor
    return monitors


def _read_holders(processes: Sequence[ProcessThreads], sockets: Sockets, seconds: float) -> None:
    """Record the holder of each lock or pipe that a thread is blocked on.

    Only threads that stay blocked throughout get a holder, so that all waits in a reported cycle
    existed at the same moment.
    """
    threads = [thread for process in processes for thread in process.threads]
    still_until = time.monotonic() + seconds
    for _ in range(1 if seconds else _ATTEMPTS_FOR_HOLDERS):
        waits = {thread.tid: wait for thread in threads if (wait := thread.lasting_wait())}
        found = [*HolderSearch(sockets).of(waits.values())]
        found += (holder for process in processes for holder in process.lock_owners())
        holders = {holder.waiter: holder for holder in found if holder.waiter in waits}
        time.sleep(max(0.0, still_until - time.monotonic()))
        for watched in threads:
            watched.seen.is_still = (
                watched.tid in waits and watched.lasting_wait() == waits[watched.tid]
            )
            watched.seen.holder = holders.get(watched.tid) if watched.seen.is_still else None
        if all(thread.seen.is_still for thread in threads if thread.tid in holders):
            return


def _read_tasks(process: ProcessThreads) -> list[SeenStack]:
    if not _may_have_tasks(process):
        return []
    if (reader := task_reader(process.pid)) is None:
        return []
    stacks = read_task_stacks(process.pid, reader)
    if reader.caveat:
        process.notes.append(reader.caveat)
    return [tuple(reader.with_cut_marked(stack)) for stack in stacks]


def _may_have_tasks(process: ProcessThreads) -> bool:
    """Return whether a process may have goroutines or asyncio tasks.

    For Python, the test is an open epoll descriptor, which exists even if the event loop is
    blocked.
    """
    task = live_task(process.pid)
    if process.runtime is not PYTHON:
        return is_go_program(process.pid, proc_link(f"{task}/exe"))
    files = (proc_link(f"{task}/fd/{fd}") for fd in descriptors(task, MAX_DESCRIPTORS) or ())
    return "anon_inode:[eventpoll]" in files


def _name_stacks(processes: Sequence[ProcessThreads], deadline: float) -> list[str]:
    """Symbolize each thread's stack, and return notes about what is missing."""
    threads = [(thread, process.runtime) for process in processes for thread in process.threads]
    names = NativeNames(
        {owner.native_stack for owner, _ in threads if owner.native_stack}, deadline
    )
    for thread, runtime in threads:
        if thread.native_stack is not None:
            thread.seen.stack = names.of(thread.native_stack)
        elif runtime is not None:
            frames = (_runtime_frame(thread.pid, runtime, at) for at in thread.runtime_stack)
            thread.seen.stack = tuple(frames)
    return names.notes


def _with_application(process: SeenProcess, command: str) -> SeenProcess:
    """Mark the frames of the packages that are the application, as a run's stack table does."""
    stacks = [*(thread.stack for thread in process.threads), *process.tasks]
    marked = iter(with_application(command, stacks))
    threads = [replace(thread, stack=next(marked)) for thread in process.threads]
    return replace(process, threads=threads, tasks=list(marked))


def _runtime_frame(pid: int, runtime: Runtime, location: Location) -> Frame:
    if location.column and not MAPPED_SCRIPTS.is_decided((pid, location.file)):
        MAPPED_SCRIPTS.load((pid, location.file))
    return frame_at(runtime, LocationRow(runtime.name, pid, *location))


def _read_source_lines(
    processes: Iterable[SeenProcess], deadline: float
) -> dict[tuple[str, int], str]:
    """Return the source text of application and leaf frames, keyed by (file, line)."""
    numbers, readers = defaultdict[str, set[int]](set), dict[str, int]()
    for process in processes:
        pid = process.activity.pid
        stacks = {*process.tasks, *(thread.stack for thread in process.threads)}
        NAMED_FILES.note({(pid, call.file) for stack in stacks for call in stack})
        for stack in stacks:
            own = (call for call in stack if code_origin(call) >= CodeOrigin.ENTRY_POINT)
            for call in (*own, *stack[-1:]):
                numbers[call.file].add(call.line)
                readers[call.file] = pid
    lines: dict[tuple[str, int], str] = {}
    for file, pid in readers.items():
        if time.monotonic() < deadline:
            with suppress(SourceError):
                text = read_source(pid, file)
                lines |= {(file, n): line for n in numbers[file] if (line := text.line(n))}
    return lines
