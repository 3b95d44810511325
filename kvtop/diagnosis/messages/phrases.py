"""The phrases that describe a function and what it does, for all findings."""

from __future__ import annotations

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.diagnosis.context import Blocker, Calls, Context, Wait, Waiter
from kvtop.profile.code_origin import MAX_NAME_LENGTH
from kvtop.profile.labels import shorten, strip_arguments

STATE_NAMES = {
    ThreadState.ON_CPU: "CPU time",
    ThreadState.RUNNABLE: "run-queue delay",
    ThreadState.LOCK: "a lock",
    ThreadState.GIL: "the GIL",
    ThreadState.CONNECTION: "a connection pool",
    ThreadState.FILE_LOCK: "a file lock",
    ThreadState.TRANSACTION: "a transaction lock",
    ThreadState.DISK: "disk I/O",
    ThreadState.UPSTREAM: "another server",
    ThreadState.CHILD: "a child process",
    ThreadState.OUTPUT: "blocked output",
    ThreadState.QUEUE: "a full queue",
    ThreadState.SLEEP: "a sleep",
    ThreadState.TASK: "a timer or task",
    ThreadState.CLIENT: "a slow client",
    ThreadState.IDLE: "idle time",
}
"""Each thread state as the name of a bottleneck."""
_PREDICATES = {ThreadState.ON_CPU: "runs on the CPU", ThreadState.IDLE: "is idle"}
"""The values of all other states are predicates already."""


def function_name(function: AppFunction) -> str:
    """Return a function's name without arguments, at a readable length."""
    return _short_name(function.symbol)


def function_location(function: AppFunction) -> str:
    """Return ``build_csv (slow.py:11)``, or ``dictNext (in keysCommand)`` without a source file."""
    name = function_name(function)
    if function.file:
        file = function.file.rpartition("/")[2]
        return f"{name} ({file}:{function.line})" if function.line else f"{name} ({file})"
    if function.within:
        return f"{name} (in {_short_name(function.within)})"
    return name


def activity(wait: Wait) -> str:
    """Return a predicate such as ``waits for a response from 10.0.0.5:5432``."""
    text = _PREDICATES.get(wait.state, wait.state.value)
    if not wait.counterpart:
        return text
    preposition = "from" if wait.state is ThreadState.UPSTREAM else "held by"
    return f"{text} {preposition} {wait.counterpart}"


def context_sentences(context: Context) -> list[str]:
    """Return what is known about a bottleneck besides its function, state and share."""
    sentences = []
    place = _call_path(context.calls)
    if context.waiters > 1:
        predicate = f"wait in {place}" if place else "are waiting"
        sentences.append(f"{context.waiters:,} {context.waiter}s {predicate}.")
    elif place and context.wait.state is ThreadState.ON_CPU:
        sentences.append(f"Most of that is in {place}.")
    elif place:
        subject = "It" if context.waiter is Waiter.THREAD else f"One {context.waiter}"
        sentences.append(f"{subject} waits in {place}.")
    if context.package:
        sentences.append(f"It is called by the package {context.package}.")
    if context.blocker is not None:
        sentences.append(_blocker_sentence(context.blocker))
    return sentences


def _short_name(symbol: str) -> str:
    return shorten(strip_arguments(symbol), MAX_NAME_LENGTH)


def _call_path(calls: Calls) -> str:
    entry_points = " and ".join(calls.entry_points)
    return f"{calls.innermost} via {entry_points}" if calls.innermost else entry_points


def _blocker_sentence(blocker: Blocker) -> str:
    place = function_location(blocker.function) if blocker.function else blocker.call
    if not blocker.holds_lock:
        return f"Meanwhile, {place} {activity(blocker.wait)}."
    if not place:
        return f"The holder {activity(blocker.wait)}."
    return f"The holder {activity(blocker.wait)} in {place}."
