"""The stacks of all threads and waiting tasks, for ``kvtop dump`` and the threads screen."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.hangs import find_hangs
from kvtop.analysis.source_locations import SourceLocator
from kvtop.analysis.thread_stacks import ThreadStack, thread_stacks
from kvtop.analysis.timeline import timeline_of
from kvtop.diagnosis.waiters import Wait, wait_of
from kvtop.diagnosis.wording.phrases import activity, join_sentences
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_dispatcher,
    is_in_c_library,
    is_package_code,
)
from kvtop.model.profile.frames import FrameKind
from kvtop.model.profile.labels import shorten, strip_arguments
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.report.schemas import DUMP, source_location
from kvtop.util.formatting import plural
from kvtop.util.sanitize import safe_text

# The limits of the text. JSON has everything.
_MAX_GROUPS = 100
_MAX_ROWS_OF_STACK = 40
_MAX_ROWS_OF_IDLE_RUNTIME = 3
_MAX_LISTED = 4
_MAX_CELL_LENGTH = 60


class StackGroup(Struct, frozen=True):
    """Threads, or else tasks, that have the same stack and state."""

    members: Sequence[ThreadStack]
    state: ThreadState
    functions: Sequence[AppFunction]
    """The innermost first."""
    is_deadlocked: bool

    @property
    def count(self) -> int:
        """The number of threads or tasks."""
        return sum(member.count for member in self.members)


class Dump:
    """Where the threads of a time range were. The group that is most worth a look comes first."""

    def __init__(self, state: RunState, span: SampleFilter) -> None:
        """``span`` must have a start and an end."""
        assert span.start is not None and span.end is not None
        self._state = state
        self._seconds = span.end - span.start
        timeline = timeline_of(state)
        # The timeline merges quiet and short-lived threads unless the filter names them.
        tids = frozenset(thread.tid for thread in timeline.threads(span))
        self._stacks = thread_stacks(timeline, replace(span, tids=tids))
        self.groups = self._group()

    def _group(self) -> list[StackGroup]:
        hangs = find_hangs(self._stacks)
        ranks = {end: rank for rank, hang in enumerate(hangs) for end in hang.ends}
        in_cycles = {end for hang in hangs if hang.is_deadlock for end in hang.ends}
        functions = {stack: self._functions(stack) for stack in {s.stack for s in self._stacks}}
        alike = defaultdict[object, list[ThreadStack]](list)
        for each in self._stacks:
            key = functions[each.stack], wait_of(each).state, each.is_task, ranks.get(each)
            alike[key].append(each)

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

    def _functions(self, stack: int | None) -> tuple[AppFunction, ...]:
        """Leave out the kernel, which only root sees, and the interpreter's own calls."""
        if stack is None:
            return ()
        table = self._state.table
        functions = [
            AppFunction(frame, frame.file, frame.line)
            for frame in map(table.frame, reversed(table.frames(stack)))
            if frame.kind not in (FrameKind.KERNEL, FrameKind.INTERPRETER)
        ]
        return tuple(SourceLocator(self._state).locate(functions, {stack: 1}))

    @property
    def headline(self) -> str:
        """What was seen. So short a look cannot tell a hang from a long wait, but for a cycle."""
        threads = [each for each in self._stacks if not each.is_task]
        if not threads:
            return "No thread was observed."
        running = sum(each.process.threads[each.tid].cpu_demand_seconds > 0 for each in threads)
        tasks = sum(each.count for each in self._stacks if each.is_task)
        processes = len({each.pid for each in threads})
        ran = f"{running or 'None'} of {len(threads):,} threads ran"
        if len(threads) == 1:
            ran = "The only thread ran" if running else "The only thread did not run"
        return join_sentences(
            "Deadlock." if any(group.is_deadlocked for group in self.groups) else "",
            f"{ran} in {round(self._seconds, 1):g} s.",
            f"{plural(tasks, 'waiting task')}." if tasks else "",
            f"{processes:,} processes." if processes > 1 else "",
        )

    def text(self) -> str:
        """Return printable lines."""
        lines = [self.headline, ""]
        for group in self.groups[:_MAX_GROUPS]:
            lines.append(safe_text(_heading(group)))
            lines += _aligned(self._rows(group))
        if left_out := self.groups[_MAX_GROUPS:]:
            lines.append(f"... and {plural(len(left_out), 'more stack')}; see kvtop dump --json.")
        return "\n".join(lines).rstrip()

    def _rows(self, group: StackGroup) -> list[tuple[str, str, str]]:
        """Return the name, place and source of each call. Only one line of source is quoted."""
        shown = list(_without_plumbing(group.functions, group.state is ThreadState.IDLE))
        quoted = next((each for each in shown if _is_application(each)), None)
        rows = []
        for function in shown:
            source = function is quoted and self._state.sources.line(function.file, function.line)
            place = function.location or function.frame.object
            name = shorten(strip_arguments(function.symbol), _MAX_CELL_LENGTH)
            rows.append((name, place, (source or "").strip()))
        if len(rows) > _MAX_ROWS_OF_STACK:
            half = _MAX_ROWS_OF_STACK // 2
            rows[half : 1 - half] = [(f"... {len(rows) + 1 - 2 * half:,} more", "", "")]
        return rows or [("no stack", "", "")]

    def document(self, notes: Sequence[str]) -> dict[str, Any]:
        """Return the JSON. ``notes`` say what is missing."""
        groups = [
            {
                "text": safe_text(_heading(group)),
                "kind": "task" if group.members[0].is_task else "thread",
                "count": group.count,
                "state": group.state.value,
                "deadlocked": group.is_deadlocked,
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
    """Return ``2 threads (81, 82) of shop(80): each waits for a lock held by thread 83``."""
    members, first = group.members, group.members[0]
    subject = plural(group.count, "task" if first.is_task else "thread")
    if not first.is_task and any(each.tid != each.pid for each in members):
        names = (f"{each.own_name} {each.tid}".lstrip() for each in members)
        subject += f" ({_listed(names)})"
    processes = _listed(each.process.label for each in members)
    counterparts = _listed(wait_of(each).counterpart for each in members)
    predicate = activity(Wait(group.state, counterparts))
    if group.state is ThreadState.UNOBSERVED:
        predicate = f"was {predicate}"
    cycle = ", in a deadlock" if group.is_deadlocked else ""
    if group.state is ThreadState.IDLE and group.count > 1:
        return f"{subject} of {processes} are idle"
    return f"{subject} of {processes}{': each' if group.count > 1 else ''} {predicate}{cycle}"


def _listed(names: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(filter(None, names)))
    if len(distinct) <= _MAX_LISTED:
        return ", ".join(distinct)
    return f"{', '.join(distinct[: _MAX_LISTED - 1])} and {len(distinct) + 1 - _MAX_LISTED:,} more"


def _is_application(function: AppFunction) -> bool:
    return code_origin(function.frame) >= CodeOrigin.ENTRY_POINT


def _without_plumbing(functions: Sequence[AppFunction], is_idle: bool) -> Iterator[AppFunction]:
    """Keep the application and its packages. Of the rest, keep the call that they wait in.

    A stack that has only the rest is kept whole, except that of a runtime's idle thread.
    """
    runs = groupby(functions, lambda each: _is_application(each) or is_package_code(each.frame))
    for index, (is_own, run) in enumerate(runs):
        calls = list(run)
        is_whole_stack = len(calls) == len(functions)
        if is_own or (is_whole_stack and not is_idle):
            yield from calls
        elif is_whole_stack:
            telling = [each for each in calls if not is_in_c_library(each.frame)]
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
