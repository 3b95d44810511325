"""The stacks of all threads and waiting tasks, for ``kvtop dump`` and the threads screen."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.threads.hangs import find_hangs
from kvtop.analysis.threads.stacks import ThreadStack, stacks_in_dump, thread_stacks
from kvtop.analysis.wall_time.thread_state import is_unknown_futex_wait
from kvtop.diagnosis.waiters import Wait, wait_of
from kvtop.diagnosis.wording.phrases import UNKNOWN_FUTEX_WAIT, activity, join_sentences
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_dispatcher,
    is_in_c_library,
    is_package_code,
)
from kvtop.model.profile.frames import TRUNCATED_FRAME, FrameKind
from kvtop.model.profile.labels import shorten, strip_arguments
from kvtop.model.profile.modules import display_name
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.model.thread_dump import ThreadDump
from kvtop.report.schemas import DUMP, source_location
from kvtop.util.formatting import plural
from kvtop.util.sanitize import safe_text
lazy from kvtop.analysis.functions.source_locations import SourceLocator
lazy from kvtop.analysis.timeline import timeline_of

# These limits apply only to the text. The JSON has everything.
_MAX_GROUPS = 100
_MAX_ROWS_OF_STACK = 40
_MAX_ROWS_OF_IDLE_RUNTIME = 3
_MAX_LISTED = 4
_MAX_CELL_LENGTH = 60


class StackGroup(Struct, frozen=True):
    """A group of threads, or of async tasks, that have the same stack and state."""

    members: Sequence[ThreadStack]
    state: ThreadState
    functions: Sequence[AppFunction]
    """The functions on the stack, innermost first."""
    is_deadlocked: bool

    @property
    def count(self) -> int:
        """The number of threads or tasks."""
        return sum(member.count for member in self.members)

    @property
    def is_incomplete(self) -> bool:
        """Whether some calls of the stack could not be read."""
        return any(map(_is_cut, self.functions))


class Dump:
    """A thread dump, grouped by stack and state. Suspected hangs come first."""

    def __init__(
        self,
        stacks: Sequence[ThreadStack],
        seconds: float,
        functions_of: Callable[[int], Iterable[AppFunction]],
        source_line: Callable[[str, int], str | None],
    ) -> None:
        """Group the threads and tasks by stack and state.

        ``functions_of`` maps a stack ID to its functions, innermost first.
        """
        self._stacks = stacks
        self._seconds = seconds
        self._functions_of = functions_of
        self._source_line = source_line
        self.groups = self._group()

    @classmethod
    def of_thread_dump(cls, thread_dump: ThreadDump) -> Dump:
        """Build a dump from a snapshot of threads at one moment."""
        stacks, calls = stacks_in_dump(thread_dump)

        def functions_of(stack: int) -> list[AppFunction]:
            return [AppFunction(frame, frame.file, frame.line) for frame in calls[stack][::-1]]

        return cls(
            stacks,
            thread_dump.seconds,
            functions_of,
            lambda *place: thread_dump.source_lines.get(place),
        )

    @classmethod
    def of_range(cls, state: RunState, span: SampleFilter) -> Dump:
        """Build a dump that shows where each thread spent most of a time range.

        ``span`` must have both a start and an end.
        """

        def functions_of(stack: int) -> list[AppFunction]:
            frames = reversed(state.table.resolved(stack))
            functions = [AppFunction(frame, frame.file, frame.line) for frame in frames]
            return SourceLocator(state).locate(functions, {stack: 1})

        assert span.start is not None and span.end is not None
        timeline = timeline_of(state)
        # The timeline merges quiet and short-lived threads unless the filter names them.
        tids = frozenset(thread.tid for thread in timeline.threads(span))
        stacks = thread_stacks(timeline, replace(span, tids=tids))
        return cls(stacks, span.end - span.start, functions_of, state.sources.line)

    def _functions(self, stack: int | None) -> tuple[AppFunction, ...]:
        """Return a stack's functions, omitting interpreter and kernel frames.

        Kernel frames are only available to root.
        """
        functions = () if stack is None else self._functions_of(stack)
        hidden = FrameKind.KERNEL, FrameKind.INTERPRETER
        return tuple(function for function in functions if function.frame.kind not in hidden)

    def _group(self) -> list[StackGroup]:
        hangs = find_hangs(self._stacks)
        ranks = {end: rank for rank, hang in enumerate(hangs) for end in hang.ends}
        in_cycles = {end for hang in hangs if hang.is_deadlock for end in hang.ends}
        functions = {stack: self._functions(stack) for stack in {s.stack for s in self._stacks}}
        alike = defaultdict[object, list[ThreadStack]](list)
        for thread_or_task in self._stacks:
            wait = wait_of(thread_or_task)
            doing = (
                wait.state,
                bool(wait.counterpart),
                is_unknown_futex_wait(wait.state, thread_or_task.channel),
            )
            key = (
                functions[thread_or_task.stack],
                doing,
                thread_or_task.is_task,
                ranks.get(thread_or_task),
            )
            alike[key].append(thread_or_task)

        def group_of(members: list[ThreadStack]) -> StackGroup:
            first = members[0]
            state = wait_of(first).state
            return StackGroup(members, state, functions[first.stack], first in in_cycles)

        def order(group: StackGroup) -> tuple[int, bool, bool, int]:
            first = group.members[0]
            is_foreign = first.traits.origin < CodeOrigin.ENTRY_POINT
            may_be_idle = not first.state.is_active or first.state is ThreadState.TASK
            return ranks.get(first, len(hangs)), may_be_idle, is_foreign, group.count

        return sorted(map(group_of, alike.values()), key=order)

    @property
    def headline(self) -> str:
        """A summary of how many threads ran, and whether there is a deadlock.

        Other kinds of hang are not reported, because a brief dump cannot distinguish them from long
        waits.
        """
        threads = [stack for stack in self._stacks if not stack.is_task]
        if not threads:
            return "No thread was observed."
        running = sum(thread.has_run for thread in threads)
        tasks = sum(stack.count for stack in self._stacks if stack.is_task)
        processes = len({thread.pid for thread in threads})
        ran = f"{running or 'None'} of {len(threads):,} threads ran"
        if len(threads) == 1:
            ran = "The only thread ran" if running else "The only thread did not run"
        return join_sentences(
            "Deadlock." if any(group.is_deadlocked for group in self.groups) else "",
            f"{ran} in {round(self._seconds, 1 if self._seconds >= 1 else 3):g} s.",
            f"{plural(tasks, 'waiting task')}." if tasks else "",
            f"{processes:,} processes." if processes > 1 else "",
        )

    def text(self) -> str:
        """Return the dump as printable text."""
        lines = [self.headline, ""]
        for group in self.groups[:_MAX_GROUPS]:
            lines.append(safe_text(_heading(group)))
            lines += _aligned(self._rows(group))
            if group.is_incomplete:
                missing = "outer" if _is_cut(group.functions[-1]) else "inner"
                lines.append(f"    (incomplete: the {missing} calls could not be read)")
        if left_out := self.groups[_MAX_GROUPS:]:
            lines.append(f"... and {plural(len(left_out), 'more stack')}; see kvtop dump --json.")
        return "\n".join(lines).rstrip()

    def _rows(self, group: StackGroup) -> list[tuple[str, str, str]]:
        known = [candidate for candidate in group.functions if not _is_cut(candidate)]
        shown = list(_without_plumbing(known, group.state is ThreadState.IDLE))
        quoted = next((candidate for candidate in shown if _is_application(candidate)), None)
        rows = []
        for function in shown:
            source = function is quoted and self._source_line(function.file, function.line)
            place = function.location or function.frame.object
            name = shorten(strip_arguments(display_name(function.frame)), _MAX_CELL_LENGTH)
            rows.append((name, place, (source or "").strip()))
        if len(rows) > _MAX_ROWS_OF_STACK:
            half = _MAX_ROWS_OF_STACK // 2
            rows[half : 1 - half] = [(f"... {len(rows) + 1 - 2 * half:,} more", "", "")]
        return rows or [("no stack", "", "")]

    def document(self, notes: Sequence[str]) -> dict[str, Any]:
        """Return the dump as a JSON document. ``notes`` describe missing data."""
        groups = [
            {
                "text": safe_text(_heading(group)),
                "kind": "task" if group.members[0].is_task else "thread",
                "count": group.count,
                "state": group.state.value,
                "deadlocked": group.is_deadlocked,
                "incomplete": group.is_incomplete,
                "members": list(map(_member_keys, group.members)),
                "stack": [
                    source_location(function) | {"object": function.frame.object}
                    for function in group.functions
                ],
            }
            for group in self.groups
        ]
        content = {"headline": self.headline, "seconds": round(self._seconds, 3)}
        return DUMP.document(content | {"groups": groups, "notes": notes}, is_full=True)


def _member_keys(member: ThreadStack) -> dict[str, Any]:
    holder = member.holder
    return {
        "pid": member.pid,
        "tid": member.tid or None,
        "name": member.name or None,
        "count": member.count,
        "waits_for": wait_of(member).counterpart or None,
        "holder_pid": (holder and holder.pid) or None,
        "holder_tid": (holder and holder.tid) or None,
    }


def _heading(group: StackGroup) -> str:
    """Return the heading for a group of threads or tasks.

    Example: ``2 threads (81, 82) of shop(80): each waits for a lock held by thread 83``.
    """
    members, first = group.members, group.members[0]
    subject = plural(group.count, "task" if first.is_task else "thread")
    if not first.is_task and any(member.tid != member.pid for member in members):
        names = (f"{member.own_name} {member.tid}".lstrip() for member in members)
        subject += f" ({_listed(names)})"
    processes = _listed(member.process.label for member in members)
    counterparts = _listed(wait_of(member).counterpart for member in members)
    predicate = activity(Wait(group.state, counterparts))
    if is_unknown_futex_wait(group.state, first.channel):
        predicate = f"waits for {counterparts}" if counterparts else UNKNOWN_FUTEX_WAIT
    elif group.state is ThreadState.UNOBSERVED:
        predicate = f"was {predicate}"
    elif group.state is ThreadState.ON_CPU:  # /proc does not distinguish running from runnable.
        predicate = "runs, or waits for a CPU"
    cycle = ", in a deadlock" if group.is_deadlocked else ""
    if group.state is ThreadState.IDLE and group.count > 1:
        return f"{subject} of {processes} are idle"
    return f"{subject} of {processes}{': each' if group.count > 1 else ''} {predicate}{cycle}"


def _listed(names: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(filter(None, names)))
    if len(distinct) <= _MAX_LISTED:
        return ", ".join(distinct)
    return f"{', '.join(distinct[: _MAX_LISTED - 1])} and {len(distinct) + 1 - _MAX_LISTED:,} more"


def _is_cut(function: AppFunction) -> bool:
    return function.symbol == TRUNCATED_FRAME.symbol


def _is_application(function: AppFunction) -> bool:
    return code_origin(function.frame) >= CodeOrigin.ENTRY_POINT


def _without_plumbing(functions: Sequence[AppFunction], is_idle: bool) -> Iterator[AppFunction]:
    """Yield a stack's application and third-party functions, and the call that they wait in.

    A stack with neither kind of function is kept whole, unless its thread is idle, in which case it
    is cut to a few frames.
    """
    runs = groupby(
        functions, lambda function: _is_application(function) or is_package_code(function.frame)
    )
    for index, (is_own, run) in enumerate(runs):
        calls = list(run)
        is_whole_stack = len(calls) == len(functions)
        if is_own or (is_whole_stack and not is_idle):
            yield from calls
        elif is_whole_stack:
            telling = [call for call in calls if not is_in_c_library(call.frame)]
            yield from (telling or calls)[:_MAX_ROWS_OF_IDLE_RUNTIME]
        elif index == 0:
            yield next(filter(_says_what_it_does, reversed(calls)), calls[0])


def _says_what_it_does(function: AppFunction) -> bool:
    return function.frame.kind is not FrameKind.UNKNOWN and not is_dispatcher(function.frame)


def _aligned(rows: Sequence[tuple[str, str, str]]) -> Iterator[str]:
    cells = [[safe_text(cell, _MAX_CELL_LENGTH) for cell in row] for row in rows]
    name_width, place_width = (max(len(row[column]) for row in cells) for column in (0, 1))
    for name, place, source in cells:
        yield f"    {name:<{name_width}}  {place:<{place_width}}  {source}".rstrip()
