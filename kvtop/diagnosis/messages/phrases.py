"""The phrases that describe a function and what it does, for all findings."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.hot_path import HotPath
from kvtop.diagnosis.context import Blocker, Context, LibraryCalls, Relation, Wait, Waiter
from kvtop.diagnosis.units import percent
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import MAX_NAME_LENGTH, CodeOrigin, code_origin, is_anonymous
from kvtop.model.profile.labels import shorten, strip_arguments
from kvtop.model.profile.modules import installed_package
from kvtop.util.formatting import significant

_SUBJECT_OF_BLOCKER = {
    Relation.HOLDER: "The holder",
    Relation.WAKER: "The thread that ends the wait",
    Relation.CONCURRENT: "Meanwhile, another one",
}
MAX_HOT_PATH_FUNCTIONS = 4
"""The function to fix is rarely more than three calls above the one that uses the time."""
MIN_UNNAMED_SHARE_TO_MENTION = 0.05
"""Less is within the sampling error."""

NAGLE_DETAIL = "The kernel holds back each small segment until a delayed ACK arrives."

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
    ThreadState.THREAD: "another thread",
    ThreadState.SLEEP: "a sleep",
    ThreadState.TASK: "a timer or task",
    ThreadState.CLIENT: "a slow client",
    ThreadState.KERNEL: "the kernel",
    ThreadState.INPUT: "input",
    ThreadState.IDLE: "idle time",
    ThreadState.STOPPED: "stopped time",
    ThreadState.UNOBSERVED: "unobserved time",
}
"""Each thread state as the name of a bottleneck."""
_PREDICATES = {ThreadState.ON_CPU: "runs on the CPU", ThreadState.IDLE: "is idle"}
"""The values of all other states are predicates already."""


def function_name(function: AppFunction) -> str:
    """Return a function's name without arguments, at a readable length.

    An anonymous function is named with its owner: ``<lambda> in sort_rows``.
    """
    if not is_anonymous(function.frame):
        return _short_name(function.symbol)
    scopes, _, name = strip_arguments(function.symbol).rpartition(".")
    owner = scopes.removesuffix(".<locals>") or function.within
    return f"{name} in {_short_name(owner)}" if owner else name


def without_outer_scopes(name: str, characters: int) -> str:
    """Shorten ``Parser.parse`` towards ``parse`` by some characters, as far as that is possible."""
    shorter = name
    while len(name) - len(shorter) < characters and "." in shorter and " " not in shorter:
        shorter = shorter.partition(".")[2].removeprefix("<locals>.")
    return shorter


def function_location(function: AppFunction, name: str = "") -> str:
    """Return ``build_csv (slow.py:11)``, or ``dictNext (in keysCommand)`` without a source file.

    ``name`` replaces the function's full name.
    """
    name = name or function_name(function)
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
    caller = context.hot_path.application_caller if context.hot_path else None
    if caller is not None:
        sentences.append(f"Called from {function_location(caller)}.")
    place = _call_path(context.calls)
    if context.waiters > 1:
        waiters = f"{context.waiters:,} {context.waiter}s"
        sentences.append(
            f"{waiters} wait in {place}." if place else _how_many_wait(context, waiters)
        )
    elif place and context.calls_are_from_source:
        has_one_call = len(context.calls.entry_points) == 1
        subject = "Its hottest line calls" if has_one_call else "Its hottest lines call"
        sentences.append(f"{subject} {place}.")
    elif place and context.wait.state is ThreadState.ON_CPU:
        sentences.append(f"Most of that is in {place}.")
    elif place:
        subject = "It" if context.waiter is Waiter.THREAD else f"One {context.waiter}"
        sentences.append(f"{subject} waits in {place}.")
    if context.native is not None:
        (name, file), share = context.native.function, percent(context.native.share)
        sentences.append(f"{share} of all samples are in the native function {name} ({file}).")
    if context.blocker is not None:
        sentences.append(_blocker_sentence(context.blocker))
    return sentences


def hot_path_sentences(path: HotPath) -> list[str]:
    """Return the last calls of a hot path, and what lies below its end."""
    sentences = []
    if steps := steps_sentence(path):
        sentences.append(steps)
    elif package := installed_package(path.end.frame):
        sentences.append(f"It is in the package {package}.")
    if path.is_recursive:
        sentences.append("It is recursive.")
    if path.hottest_callee is not None:
        callee, share = function_location(path.hottest_callee), path.hottest_callee.self_share
        sentences.append(f"Its hottest callee is {callee}, with {percent(share)} self time.")
    return sentences


def steps_sentence(path: HotPath) -> str:
    """Return the sentence that lists the last calls of a hot path, or "" if it has none."""
    steps = _last_steps(path)
    if not steps:
        return ""
    package = installed_package(path.end.frame)
    place = f" in the package {package}" if package else ""
    return f"Hot path{place}: {' → '.join(steps)}."


def abbreviated_paths(path: HotPath) -> Iterator[str]:
    """Yield a hot path as one line, from the most detailed form to the shortest.

    Source locations go first, and then the outer calls. The application's calling line stays.
    """
    callers, start = path.functions[:-1], []
    if path.application_caller is not None:
        callers = callers[callers.index(path.application_caller) + 1 :]
        start = [function_location(path.application_caller)]
    callers = tuple(dropwhile(_is_entry_point, callers))
    for count in reversed(range(min(len(callers) + 1, MAX_HOT_PATH_FUNCTIONS))):
        gap = ["…"] if count < len(callers) else []
        for describe in function_location, function_name:
            shown = map(describe, callers[len(callers) - count :])
            yield " → ".join([*start, *gap, *shown, function_name(path.end)])


def _last_steps(path: HotPath) -> list[str]:
    """Return the last functions of a path, after the one that calls into their package.

    The list is empty if it would add nothing to the end and the application's calling line.
    """
    callers = path.functions[:-1]
    if path.application_caller is not None:
        callers = callers[callers.index(path.application_caller) + 1 :]
    callers = tuple(dropwhile(_is_entry_point, callers))
    if not callers:
        return []
    first_shown = max(0, len(callers) + 1 - MAX_HOT_PATH_FUNCTIONS)
    steps = [*map(function_location, callers[first_shown:]), function_name(path.end)]

    package = installed_package(path.end.frame)
    outside = [
        index for index, caller in enumerate(callers) if installed_package(caller.frame) != package
    ]
    if not outside or outside[-1] >= first_shown:
        return steps
    gap = ["…"] if outside[-1] < first_shown - 1 else []
    return [function_location(callers[outside[-1]]), *gap, *steps]


def _is_entry_point(function: AppFunction) -> bool:
    return code_origin(function.frame) is CodeOrigin.ENTRY_POINT


def _short_name(symbol: str) -> str:
    return shorten(strip_arguments(symbol), MAX_NAME_LENGTH)


def _call_path(calls: LibraryCalls) -> str:
    entry_points = " and ".join(calls.entry_points)
    return f"{calls.innermost} via {entry_points}" if calls.innermost else entry_points


def _blocker_sentence(blocker: Blocker) -> str:
    place = function_location(blocker.function) if blocker.function else blocker.call
    if blocker.relation is Relation.CONCURRENT and blocker.function:
        return f"Meanwhile, {place} {activity(blocker.wait)}."
    subject = _SUBJECT_OF_BLOCKER[blocker.relation]
    if not place:
        return f"{subject} {activity(blocker.wait)}."
    return f"{subject} {activity(blocker.wait)} in {place}."


def _how_many_wait(context: Context, waiters: str) -> str:
    at_a_time = context.waiters if context.mean_waiting is None else round(context.mean_waiting)
    if at_a_time >= context.waiters:
        return f"{waiters} are waiting."
    if at_a_time > 1:
        return f"On average, {at_a_time:,} of {waiters} are waiting."
    return f"{waiters} wait at times."


def rough_span(seconds: float) -> str:
    """Format an extrapolated time without false precision: 45 s, 7 min, 3 h."""
    for unit, unit_seconds in ("h", 3600), ("min", 60):
        if seconds >= 2 * unit_seconds:
            return f"{significant(round(seconds / unit_seconds), 2):,.0f} {unit}"
    return f"{significant(max(1, round(seconds)), 2):.0f} s"


def optional(prefix: str, value: str, suffix: str = "") -> str:
    """Return a value between two texts, or nothing if the value is unknown."""
    return f"{prefix}{value}{suffix}" if value else ""


def query_sentence(query: str) -> str:
    """Quote a query, if it is known."""
    return optional('The query is "', query, '".')


def join_sentences(*sentences: str) -> str:
    """Join those that are not empty."""
    return " ".join(filter(None, sentences))
