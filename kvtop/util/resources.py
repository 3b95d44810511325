"""Explains a shortage of open files, threads or memory.

A shortage can surface in almost any call, and often looks like another failure. `explain_shortage`
recognizes the error wherever errors are reported.

This module is imported before all others, so it uses only small parts of the standard library.
"""

from __future__ import annotations

import errno
import gc
import os
import resource
import sys

OPEN_FILE_LIMITS_AT_START = resource.getrlimit(resource.RLIMIT_NOFILE)
"""The original soft and hard RLIMIT_NOFILE. kvtop raises its own limit, but restores these for a
profiled command."""
_DATA_LIMIT_AT_START, _ = resource.getrlimit(resource.RLIMIT_DATA)
_DEFAULT_OPEN_FILES = 1024
_MIN_OPEN_FILES_FOR_TRACING = 128
"""The lowest RLIMIT_NOFILE at which kvtop uses BPF and traces crashes. BPF takes about 50
descriptors, and tracing crashes takes two per CPU. perf and the other collectors need some too."""
_MB = 1 << 20
_MIN_THREAD_STACK_BYTES = 2 * _MB
"""The size of a thread's stack if RLIMIT_STACK is unlimited (pthread_create(3))."""
_BYTES_TO_START_THREAD = 2 * _MB
"""The memory that a new thread may need besides its stack. Python allocates up to 1 MB at once."""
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


def raise_low_open_file_limit() -> None:
    """Raise the soft RLIMIT_NOFILE to Linux's default, as far as the hard limit allows."""
    if open_file_limit() < _DEFAULT_OPEN_FILES:
        from kvtop.util.process import raise_open_file_limit  # A usual start must not wait for it.

        raise_open_file_limit(_DEFAULT_OPEN_FILES)


def guard_thread_starts() -> None:
    """Under a ulimit on memory, make ``Thread.start`` raise an error if the thread would not fit.

    If there is room for a thread's stack but not for its first frame, the thread dies at once, and
    ``Thread.start`` waits for it forever.
    """
    if not memory_ulimits():
        return
    import mmap
    import threading

    stack_bytes, _ = resource.getrlimit(resource.RLIMIT_STACK)
    if not _MIN_THREAD_STACK_BYTES <= stack_bytes < resource.RLIM_INFINITY:
        stack_bytes = _MIN_THREAD_STACK_BYTES
    start = threading.Thread.start

    def start_if_it_fits(thread: threading.Thread) -> None:
        try:
            mmap.mmap(-1, stack_bytes + _BYTES_TO_START_THREAD, mmap.MAP_PRIVATE).close()
        except OSError:
            raise MemoryError from None
        start(thread)

    threading.Thread.start = start_if_it_fits  # type: ignore[assignment]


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
    # C code that fails to allocate does not always set MemoryError.
    if isinstance(error, SystemError) and memory_ulimits():
        return _no_memory()
    return ""


def report_fatal_shortage(error: BaseException) -> bool:
    """If a lack of resources has caused an error that ends kvtop, explain it and return True.

    Under a ulimit on memory or a low one on files, nothing is printed after it, because Python
    would report each finalizer that fails too.
    """
    if isinstance(error, MemoryError):
        # The frames of the failed calls still hold the data that has used up the memory.
        error.__traceback__ = error.__context__ = error.__cause__ = None
        gc.collect()
    if not (shortage := explain_shortage(error)):
        return False
    print(f"kvtop: {shortage}", file=sys.stderr, flush=True)
    if memory_ulimits() or open_file_limit() < _DEFAULT_OPEN_FILES:
        sys.stderr = sys.__stderr__ = None  # type: ignore[misc]
    return True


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


def may_open_files_for_tracing() -> bool:
    """Return whether the limit of open files leaves room for more than a profile."""
    return open_file_limit() >= _MIN_OPEN_FILES_FOR_TRACING


def open_file_limit() -> int:
    """Return the soft RLIMIT_NOFILE, which Linux never allows to be infinite."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
