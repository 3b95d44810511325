"""Where threads and tasks wait, in groups of those that wait alike, as ``kvtop dump`` has them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.threads.stacks import ThreadStack, thread_stacks
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.waiters import Wait, wait_of
from kvtop.diagnosis.wording.phrases import activity, function_location, optional
from kvtop.util.formatting import plural

MAX_SENTENCES_ABOUT_THREADS = 4


class Waiters(Struct, frozen=True):
    """The threads or tasks that wait in the same way in one function."""

    function: AppFunction | None
    wait: Wait
    """Its counterpart is left out unless all of them have the same one."""
    count: int
    names: tuple[str, ...]
    """Each thread's ID, with its name if it has one of its own. Empty for tasks."""
    processes: tuple[str, ...]
    are_main_threads: bool = False

    def sentence(self, names_process: bool) -> str:
        """Return a sentence such as ``2 threads in pay (shop.py:9) wait for a lock``."""
        place = "" if self.function is None else function_location(self.function)
        doing = _in_plural(activity(self.wait)) if self.count > 1 else activity(self.wait)
        return f"{self._who(names_process)}{optional(' in ', place)} {doing}."

    def _who(self, names_process: bool) -> str:
        counted = plural(self.count, "thread" if self.names else "task")
        if len(self.processes) > 1:
            processes = plural(len(self.processes), "process", "processes")
            return processes if self.are_main_threads else f"{counted} of {processes}"
        if names_process and self.are_main_threads:
            return f"Process {self.processes[0]}"
        process = optional(" of ", self.processes[0] if names_process else "")
        return (f"Thread {self.names[0]}" if len(self.names) == 1 else counted) + process


def watched_seconds(snapshot: Snapshot) -> float:
    """Return how much of the window the processes' readings cover."""
    readings = snapshot.program.intervals
    first = min((each.time - each.interval for each in readings), default=0.0)
    return _last_reading(snapshot) - max(first, snapshot.span.start or first)


def latest_stacks(snapshot: Snapshot, seconds: float) -> list[ThreadStack]:
    """Return where the threads and tasks of living processes were in the window's last seconds."""
    end = _last_reading(snapshot)
    span = replace(snapshot.span, start=end - seconds, end=end)
    stacks = thread_stacks(snapshot.stacks.timeline, span)
    return [each for each in stacks if each.pid not in snapshot.exited_pids]


def _last_reading(snapshot: Snapshot) -> float:
    return max((each.time for each in snapshot.program.intervals), default=0.0)


def grouped(snapshot: Snapshot, stacks: Iterable[ThreadStack]) -> tuple[Waiters, ...]:
    """Return the groups in the order of their first members."""
    groups = defaultdict[object, list[ThreadStack]](list)
    for stack in stacks:
        groups[stack.traits.function, wait_of(stack).state, stack.is_task].append(stack)
    return tuple(_waiters(snapshot, group) for group in groups.values())


def _waiters(snapshot: Snapshot, group: Sequence[ThreadStack]) -> Waiters:
    first, waits = group[0], set(map(wait_of, group))
    function = None
    if (frame := first.traits.function) is not None and first.stack is not None:
        found = AppFunction(frame.function, frame.file, frame.line)
        function = snapshot.stacks.locator.with_line(found, {first.stack: 1})
    return Waiters(
        function,
        wait_of(first) if len(waits) == 1 else Wait(wait_of(first).state),
        sum(each.count for each in group),
        tuple(_name_of(each) for each in group if not each.is_task),
        tuple(dict.fromkeys(each.process.label for each in group)),
        are_main_threads=all(each.tid == each.pid for each in group),
    )


def _name_of(thread: ThreadStack) -> str:
    return f"{thread.tid}{optional(' (', thread.own_name, ')')}"


def _in_plural(predicate: str) -> str:
    verb, _, rest = predicate.partition(" ")
    rest = rest.replace("its child", "the child").replace("its ", "their ")
    return f"{'are' if verb == 'is' else verb.removesuffix('s')} {rest}".rstrip()
