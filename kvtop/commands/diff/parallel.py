"""Loads several recordings at once, in one process for each CPU.

Each worker has the same budget for a file as kvtop has without workers. The workers are forked, so
that they need not import anything, and each sends its results through a pipe of its own.
"""

from __future__ import annotations

import os
import signal
import traceback
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from functools import partial
from math import inf
from multiprocessing import get_context
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from kvtop.collectors.proc.process import memory_headrooms
from kvtop.config.settings import UsageError
from kvtop.util import budget
from kvtop.util.process import die_with_parent, signal_name
from kvtop.util.sanitize import safe_text

_MIN_BYTES_FOR_WORKERS = 100_000
"""Smaller recordings together load too quickly for workers to be worth starting."""
_SHARE_OF_FREE_MEMORY = 0.5
"""The fraction of the free memory that the workers together may be expected to need."""
_BYTES_OF_WORKER = 100 * budget.MB
_BYTES_PER_FILE_BYTE = 300
"""The memory that a worker needs for each byte of its recording, besides `_BYTES_OF_WORKER`. This
is what the most demanding real files need."""


def count_workers(paths: Sequence[str]) -> int:
    """Return how many files to load at once. It is 1 unless all of them are recordings."""
    if not all(path.endswith(".kvtop") and Path(path).is_file() for path in paths):
        return 1
    sizes = [Path(path).stat().st_size for path in paths]
    if sum(sizes) < _MIN_BYTES_FOR_WORKERS:
        return 1
    free = min(memory_headrooms(os.getpid()).values(), default=inf)
    fitting = _SHARE_OF_FREE_MEMORY * free / (_BYTES_OF_WORKER + _BYTES_PER_FILE_BYTE * max(sizes))
    return max(1, int(min(len(paths), len(os.sched_getaffinity(0)), fitting)))


def load_in_workers[T](
    load: Callable[[str], T], paths: Sequence[str], workers: int
) -> Generator[T]:
    """Yield ``load(path)`` for each recording, in order, and raise what ``load`` raises.

    The workers end when the iterator is exhausted or closed.
    """
    context = get_context("fork")
    with ExitStack() as stack:
        started = []
        for first in range(workers):
            receiver, sender = context.Pipe(duplex=False)
            stack.enter_context(receiver)
            with sender:
                arguments = load, paths[first::workers], sender, os.getpid()
                worker = context.Process(target=_work, args=arguments)
                worker.start()
            stack.callback(worker.join)
            stack.callback(worker.kill)
            started.append((worker, receiver))
        for index, path in enumerate(paths):
            budget.credit_read(Path(path).stat().st_size, compressed=True)
            budget.credit_parsed()
            result: T | BaseException = _receive(*started[index % workers], path)
            if isinstance(result, BaseException):
                raise result
            yield result


def _receive(worker: BaseProcess, receiver: Connection, path: str) -> Any:
    try:
        return receiver.recv()
    except EOFError:
        worker.join()
    exit_code = worker.exitcode or 0
    ending = signal_name(-exit_code) if exit_code < 0 else "an error"
    raise UsageError(
        f"the process that read {safe_text(path, 200)} was ended by {ending}; "
        "the file needs too much memory or CPU time."
    )


def _work(
    load: Callable[[str], object], paths: Sequence[str], sender: Connection, parent: int
) -> None:
    die_with_parent(parent)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C, and kills us.
    call = budget.run_trusted if budget.is_trusted() else budget.run_limited
    budget.restore_rlimits()
    for path in paths:
        try:
            result = call(partial(load, path))
        except (Exception, budget.BudgetExceeded) as error:
            error.add_note("".join(traceback.format_tb(error.__traceback__)))  # For the crash log.
            result = error
        sender.send(result)
