"""Checks that kvtop has enough open files, threads and memory, and explains a shortage of them.

A shortage can surface in almost any call, and often looks like another failure. So each command
first calls `require`, and does not start unless it has what it needs. If a resource runs out later,
`explain_shortage` recognizes the error wherever errors are reported.

This module is imported before all others, so it uses only small parts of the standard library.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import resource
from typing import NamedTuple

from kvtop.util.process import raise_open_file_limit

OPEN_FILE_LIMITS_AT_START = resource.getrlimit(resource.RLIMIT_NOFILE)
"""The original soft and hard RLIMIT_NOFILE. kvtop raises its own limit, but restores these for a
profiled command."""
_DATA_LIMIT_AT_START, _ = resource.getrlimit(resource.RLIMIT_DATA)
_MB = 1 << 20
_TRIAL_STACK_BYTES = 256 << 10
_OPAQUE_BYTES = 128
"""The size of a buffer that can hold a sem_t or a pthread_attr_t on any architecture."""
_MORE_FILES = "Raise the limit with ulimit -n, or with sudo prlimit --pid $$ --nofile=65536."
_MORE_THREADS = "End some processes, or raise ulimit -u or the cgroup's pids.max."
_NO_FILES = f"the limit of open files has been reached. {_MORE_FILES}"
_NO_THREADS = f"no further thread or process can be started. {_MORE_THREADS}"
_MEMORY_LIMITS = {"-v": resource.RLIMIT_AS, "-d": resource.RLIMIT_DATA}
_EXPLANATIONS_BY_ERRNO = {
    errno.EMFILE: _NO_FILES,
    errno.ENFILE: "the system has too many open files. Close some, or raise fs.file-max.",
}


class ShortageError(Exception):
    """kvtop itself lacks a resource. The message says which, and how to get more of it.

    It is not an OSError, because many callers take an OSError to mean that a process has exited.
    """


class Needs(NamedTuple):
    """The additional files, threads and memory that a command needs."""

    files: int
    threads: int
    """The threads of kvtop and of its child processes together."""
    memory_mb: int
    """Megabytes of address space. Most is never used, because each thread reserves 8 MB for its
    stack."""


# Each of these leaves a margin above the peak that was measured for a small target.
ANY_COMMAND = Needs(files=8, threads=0, memory_mb=128)
SCREEN = Needs(files=16, threads=8, memory_mb=256)
PROFILING = Needs(files=40, threads=32, memory_mb=256)
"""The resources needed to profile a program or the machine. The BPF tracer's file descriptors are
not counted, because the tracer stays off if the open-file limit is low.
"""
TRIAL_RUN = Needs(files=40, threads=40, memory_mb=256)
STARTED_CLUSTER = Needs(files=64, threads=72, memory_mb=384)


def require(needs: Needs) -> None:
    """Raise ShortageError unless these resources are available now.

    Each resource is allocated and released again, because several limits may apply to it.
    """
    _require_files(needs.files)
    _require_memory(needs.memory_mb)
    if (available := _count_available_threads(needs.threads)) < needs.threads:
        raise ShortageError(
            f"too few threads: kvtop needs {needs.threads} more, and can start only {available}. "
            f"{_MORE_THREADS}"
        )


def require_working_directory() -> None:
    """Raise ShortageError if the working directory has been deleted."""
    try:
        os.getcwd()  # noqa: PTH109
    except FileNotFoundError:
        raise ShortageError(
            "the working directory has been deleted. Change to one that exists, as with cd ~."
        ) from None


def explain_shortage(error: BaseException | None) -> str:
    """Return a message with the remedy if a lack of resources has caused an error, or else ""."""
    if isinstance(error, ShortageError):
        return str(error)
    if isinstance(error, MemoryError) or getattr(error, "errno", 0) == errno.ENOMEM:
        return _no_memory()
    if isinstance(error, BlockingIOError):  # from fork(2); our I/O handles EAGAIN where it occurs
        return _NO_THREADS
    if isinstance(error, OSError):
        return _EXPLANATIONS_BY_ERRNO.get(error.errno or 0, "")
    # Python and the dynamic loader report the following only as text.
    if isinstance(error, RuntimeError) and "can't start new thread" in str(error):
        return f"{_NO_THREADS} If ulimit -v or ulimit -d is set, raise that too."
    if isinstance(error, ImportError) and "failed to map segment" in str(error):
        return _no_memory()
    return ""


def _no_memory() -> str:
    if limits := memory_ulimits():
        return f"there is not enough memory: {limits}. Use a shell with a higher limit."
    return "there is not enough memory. Free some, or raise the cgroup's memory.max."


def memory_ulimits() -> str:
    """Describe the ulimits on memory, as in "ulimit -v allows 390 MB", or return "" for none."""
    limits = {option: resource.getrlimit(kind)[0] for option, kind in _MEMORY_LIMITS.items()}
    limits["-d"] = _DATA_LIMIT_AT_START  # The input budget lowers this one.
    return ", and ".join(
        f"ulimit {option} allows {limit // _MB} MB"
        for option, limit in limits.items()
        if limit != resource.RLIM_INFINITY
    )


def explain_write_error(error: OSError) -> str:
    """Return the reason for a failed write, with the ulimit if that may have caused it."""
    reason = error.strerror or str(error)
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if error.errno == errno.EFBIG and limit != resource.RLIM_INFINITY:
        return f"{reason} (ulimit -f allows {limit:,} bytes)"
    return reason


def raise_if_shortage(error: OSError) -> None:
    """Raise ShortageError if a call has failed for lack of descriptors or memory."""
    if error.errno in (*_EXPLANATIONS_BY_ERRNO, errno.ENOMEM):
        raise ShortageError(explain_shortage(error)) from error


def open_file_limit() -> int:
    """Return the soft RLIMIT_NOFILE, which Linux never allows to be infinite."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def _require_files(count: int) -> None:
    while (missing := count - _count_available_files(count)) > 0:
        limit = open_file_limit()
        if raise_open_file_limit(limit + missing) < limit + missing:
            _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
            raise ShortageError(f"the limit of {hard_limit} open files is too low. {_MORE_FILES}")


def _count_available_files(wanted: int) -> int:
    opened: list[int] = []
    try:
        while len(opened) < wanted:
            opened.append(os.open("/", os.O_PATH))
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return len(opened)


def _require_memory(megabytes: int) -> None:
    for option, kind in _MEMORY_LIMITS.items():
        limit, _ = resource.getrlimit(kind)
        if limit == resource.RLIM_INFINITY:
            continue
        # RLIMIT_DATA counts only writable mappings.
        protection = mmap.PROT_WRITE if kind == resource.RLIMIT_DATA else mmap.PROT_READ
        try:
            mmap.mmap(-1, megabytes * _MB, mmap.MAP_PRIVATE, protection).close()
        except OSError:
            raise ShortageError(
                f"too little memory: ulimit {option} allows {limit // _MB} MB, and kvtop needs at "
                f"least {megabytes} MB more than it has now. Run ulimit {option} unlimited, or use "
                "a shell without that limit."
            ) from None


def _count_available_threads(wanted: int) -> int:
    """Start up to ``wanted`` threads at once, end them again, and return how many there were.

    These are plain pthreads, because each Python thread would leave a malloc arena behind.
    """
    libc = ctypes.CDLL(None)
    semaphore, attributes = ((ctypes.c_long * (_OPAQUE_BYTES // 8))() for _ in range(2))
    libc.sem_init(semaphore, 0, 0)
    libc.pthread_attr_init(attributes)
    libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(_TRIAL_STACK_BYTES))
    threads: list[ctypes.c_void_p] = []
    try:
        while len(threads) < wanted:
            thread = ctypes.c_void_p()
            if libc.pthread_create(ctypes.byref(thread), attributes, libc.sem_wait, semaphore):
                break
            threads.append(thread)
    finally:
        for _ in threads:
            libc.sem_post(semaphore)
        for thread in threads:
            libc.pthread_join(thread, None)
    return len(threads)
