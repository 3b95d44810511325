"""What all formats share: a reader makes a `Profile` of its file, a writer is given a `ExportData`.

Both consist of folds. A fold has the weight of each stack, such as how many samples were taken in
it: stack id -> weight. The stacks themselves are in a `StackTable`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from kvtop.config.settings import UsageError
from kvtop.events import StackSample, pid_on_host
from kvtop.formats.detect import Format
from kvtop.formats.differences import is_difference, split_by_sign
from kvtop.formats.svg.write import PLAIN, SvgMeta, SvgView
from kvtop.profile.ring import HOST_SEPARATOR, SampleRing, host_of
from kvtop.profile.stacks import MAX_STACK_BYTES, StackTable
from kvtop.profile.tree import Groups

if TYPE_CHECKING:
    from kvtop.recording.reader import Recording
    from kvtop.state.run_state import RunState

SampleSink = Callable[[list[StackSample]], None]
"""Called with the samples that have a time, in the order of the file, as they are read."""


class ProfileError(UsageError):
    """A profile cannot be opened: one sentence with the remedy."""


class Split(StrEnum):
    COMMAND = "command"
    PROCESS = "process"
    THREAD = "thread"
    HOST = "host"
    NONE = "none"


class Thread(NamedTuple):
    """The thread of some stacks; for formats that only know groups, ``comm`` is the group.

    ``target`` is the label of a recording's target, which stands for the name of its program.
    """

    comm: str
    pid: int = 0
    tid: int = 0
    target: str = ""

    def group(self, split: Split) -> str:
        pid, tid = pid_on_host(self.pid), pid_on_host(self.tid)
        host = host_of(self.target) if pid != self.pid else ""
        match split:
            case Split.HOST:
                return host
            case Split.COMMAND:
                return self.target or self.comm
            case Split.PROCESS:
                name = self.target or self.comm
                return f"{name} ({pid})" if pid else name
            case Split.THREAD:
                name = f"{host}{HOST_SEPARATOR}{self.comm}" if host else self.comm
                return f"{name} ({tid})" if tid else name
            case Split.NONE:
                return ""


CountsByThread = dict[Thread, dict[int, int]]  # stack id -> weight, by thread


@dataclass(slots=True)
class Profile:
    """A fold for each thread, with weights in ``meta.unit``; `groups` adds them up.

    ``notes`` are sentences, without their full stop, on what is left out or doubtful. ``start``
    is the Unix time of the first sample and ``duration`` the span of all, s; 0 where unknown.
    ``period`` is the mean event count of a sample (ns of cpu-clock), 0 where unknown. ``recording``
    and ``state`` are there where it is a run of kvtop.
    """

    table: StackTable
    meta: SvgMeta
    counts_by_thread: CountsByThread
    notes: list[str] = field(default_factory=list)
    start: float = 0.0
    duration: float = 0.0
    period: float = 0.0
    recording: Recording | None = None
    state: RunState | None = None

    @property
    def process_names(self) -> dict[int, str]:
        """PID -> the name of the main thread, or else of the thread with the most weight."""
        threads = sorted(
            self.counts_by_thread,
            key=lambda t: (t.pid == t.tid, sum(self.counts_by_thread[t].values())),
        )
        return {thread.pid: thread.comm for thread in threads}

    def _group_names(self, split: Split) -> dict[Thread, str]:
        if split is not Split.PROCESS:
            return {thread: thread.group(split) for thread in self.counts_by_thread}
        names = self.process_names
        return {
            t: t._replace(comm=names[t.pid] if t.pid else t.comm).group(split)
            for t in self.counts_by_thread
        }

    def groups(self, split: Split) -> dict[str, dict[int, int]]:
        groups: dict[str, dict[int, int]] = {}
        names = self._group_names(split)
        for thread, counts in self.counts_by_thread.items():
            group = groups.setdefault(names[thread], {})
            for stack, weight in counts.items():
                group[stack] = group.get(stack, 0) + weight
        return dict(sorted(groups.items()))

    @property
    def is_difference(self) -> bool:
        return is_difference(self.counts_by_thread)

    def positive_groups(self, split: Split) -> Groups:
        """Groups whose weights are all above 0: a difference is split into less and more."""
        return split_by_sign(self.groups(split)) if self.is_difference else self.groups(split)

    def name_of(self, split: Split) -> str:
        targets = split is Split.COMMAND and any(thread.target for thread in self.counts_by_thread)
        return "target" if targets else split.value

    @property
    def splits(self) -> list[Split]:
        useful = [split for split in Split if len(set(self._group_names(split).values())) > 1]
        return [Split.NONE, *useful]


@dataclass(frozen=True, slots=True)
class ExportData:
    """What a file is written from: folds by group, and ``ring`` where times are known.

    ``start`` is the Unix time of the first sample and ``duration`` their span, s; ``period`` is the
    mean event count of a sample; 0 where unknown.
    """

    groups: Groups
    table: StackTable
    meta: SvgMeta
    view: SvgView = PLAIN
    ring: SampleRing | None = None
    start: float = 0.0
    duration: float = 0.0
    period: float = 0.0


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """How to read: ``format`` None looks at the content; ``event`` None lets `choose_event` decide.

    ``weight_by_period`` counts events (ns of cpu-clock, cycles) and not samples. What is
    read is from ``start`` up to, and without, ``end``, seconds from the beginning.
    """

    format: Format | None = None
    event: str | None = None
    weight_by_period: bool = False
    start: float = 0.0
    end: float = inf
    max_stack_bytes: int = MAX_STACK_BYTES

    @property
    def has_range(self) -> bool:
        return self.start > 0 or self.end < inf
