"""Recognizes the stacks of workers that wait for their next job.

Such a thread is blocked, often on a socket or a lock, but nothing is delayed by it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from kvtop.analysis.wall_time.frame_files import stdlib_file_name
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.frames import Frame

_STDLIB_JOB_WAITS = {
    "queue.py": ("get",),
    "queues.py": ("get",),
    "threading.py": ("join", "_shutdown", "_wait_for_tstate_lock"),
    "connection.py": ("wait", "accept"),
    "socket.py": ("accept",),
    "process.py": ("join",),
    "pool.py": ("get", "next", "wait"),
    "_base.py": ("result", "wait", "as_completed"),
}
"""The functions in Python's standard library that wait for work or for a worker, by file."""
_MAX_FRAMES_OF_STDLIB_WAIT = 3
"""Those functions block within two further calls, as ``Queue.get`` does in ``Condition.wait``."""

_BLOCKING_REDIS_READ = re.compile(r"(.*\.)?(b[lrz]\w*(pop|move)|xread)\w*")
_TAKES_JOB = re.compile(
    rf"{_BLOCKING_REDIS_READ.pattern}"
    # Message brokers and listening sockets
    r"|(.*\.)?(listen|get_message|notifies|drain_events|Accept"
    r"|\w*(consum|dequeue|subscri)\w*|receive(_?messages?)?|take|awaitTermination)"
    r"|ServerSocket\w*\.accept|StandardServer\.await"
    # java.util.concurrent, and Go's idle scheduler
    r"|\w+(Queue|Deque)\.poll\w*|Thread\.join|CountDownLatch\.await|runtime\.futex.*"
)
_READS_FROM_PARENT = re.compile(r"BaseProcess\.run>[^>]+>_ConnectionBase\.recv")
"""Matches the call path of a multiprocessing worker that reads its next job from a pipe."""
_SCHEDULER_FILE = re.compile(r"/(ap)?sched\w*[/.]|/beat\.py")
"""Matches sched, APScheduler and Celery beat, which sleep until the next job is due."""
_WORKER_FILE = re.compile(r"-packages/.*(worker|consumer)s?[/.]")
_DELEGATES_TO_POOL = re.compile(
    r"to_thread|run_in_(threadpool|executor)|run_sync|SyncToAsync|^Future(\.result|Task\.get)"
)


def join_symbols(frames: Iterable[Frame]) -> str:
    """Return a call path such as ``wait_for>Queue.get``, for matching against patterns."""
    return ">".join(frame.symbol for frame in frames)


def is_idle_in_stdlib(managed_frames: Sequence[Frame]) -> bool:
    """Return whether a stack ends in a function of Python's standard library that awaits work."""
    if any(map(_is_stdlib_job_wait, managed_frames[-_MAX_FRAMES_OF_STDLIB_WAIT:])):
        return True
    return _READS_FROM_PARENT.search(join_symbols(managed_frames)) is not None


def is_idle_in_library(libraries: Iterable[Frame]) -> bool:
    """Return whether the library frames below a function take a job or wait until one is due."""
    return any(map(_awaits_job, libraries))


def is_idle_library_thread(managed_frames: Iterable[Frame]) -> bool:
    """Return whether a stack without application code is that of a worker between two jobs."""
    return any(
        _TAKES_JOB.fullmatch(frame.symbol) or frame.file.startswith("java/") or is_worker(frame)
        for frame in managed_frames
    )


def is_worker(frame: Frame) -> bool:
    """Return whether a frame belongs to the worker of a job queue, such as Celery or RQ."""
    return _WORKER_FILE.search(frame.file) is not None


def delegates_to_pool(call_path: str) -> bool:
    """Return whether a call path waits for work that it gave to a thread pool."""
    return _DELEGATES_TO_POOL.search(call_path) is not None


@lru_cache(maxsize=16384)
def _awaits_job(frame: Frame) -> bool:
    return bool(_TAKES_JOB.fullmatch(frame.symbol) or _SCHEDULER_FILE.search(frame.file))


def _is_stdlib_job_wait(frame: Frame) -> bool:
    name = frame.symbol.rpartition(".")[2]
    if name not in _STDLIB_JOB_WAITS.get(stdlib_file_name(frame), ()):
        return False
    return code_origin(frame) < CodeOrigin.ENTRY_POINT
