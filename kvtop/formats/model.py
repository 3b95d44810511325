"""The types that all formats share. Readers return a `Profile`; writers take `ExportData`."""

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
from kvtop.formats.svg.write import DEFAULT_VIEW, SvgMeta, SvgView
from kvtop.profile.ring import HOST_SEPARATOR, SampleRing, host_of
from kvtop.profile.stacks import MAX_STACK_BYTES, StackTable
from kvtop.profile.tree import Groups

if TYPE_CHECKING:
    from kvtop.recording.reader import Recording
    from kvtop.state.run_state import RunState

SampleSink = Callable[[list[StackSample]], None]
"""Receives batches of timestamped samples, in file order, while a file is being read."""


class ProfileError(UsageError):
    """A profile cannot be opened. The message says why, and what to do."""


class Split(StrEnum):
    """What the stacks of a profile are grouped by."""

    COMMAND = "command"
    PROCESS = "process"
    THREAD = "thread"
    HOST = "host"
    NONE = "none"


class Thread(NamedTuple):
    """The thread that stacks belong to. If a format has only groups, ``comm`` is the group."""

    comm: str
    pid: int = 0
    tid: int = 0
    target: str = ""
    """The target's label in a recording. It is shown instead of the program's name."""

    def group(self, split: Split) -> str:
        """Return the display name of the group that this thread belongs to."""
        pid, tid = pid_on_host(self.pid), pid_on_host(self.tid)
        is_remote = pid != self.pid
        host = host_of(self.target) if is_remote else ""
        program = self.target or self.comm
        match split:
            case Split.HOST:
                return host
            case Split.COMMAND:
                return program
            case Split.PROCESS:
                return f"{program} ({pid})" if pid else program
            case Split.THREAD:
                name = f"{host}{HOST_SEPARATOR}{self.comm}" if host else self.comm
                return f"{name} ({tid})" if tid else name
            case Split.NONE:
                return ""


CountsByThread = dict[Thread, dict[int, int]]
"""For each thread, the weight of each stack ID."""


@dataclass(slots=True)
class Profile:
    """A profile that was read from a file. Its weights are in ``meta.unit``."""

    table: StackTable
    meta: SvgMeta
    counts_by_thread: CountsByThread
    notes: list[str] = field(default_factory=list)
    """Warnings about omitted or doubtful data, each without a final period."""
    start: float = 0.0
    """The Unix time of the first sample, or 0 if unknown."""
    duration: float = 0.0
    """The seconds that the samples cover, or 0 if unknown."""
    period: float = 0.0
    """The mean number of events per sample (nanoseconds for cpu-clock), or 0 if unknown."""
    recording: Recording | None = None
    """Set, together with ``state``, if the file is a kvtop recording."""
    state: RunState | None = None

    @property
    def process_names(self) -> dict[int, str]:
        """For each PID, the name of its main thread, or else that of its heaviest thread."""

        def rank(thread: Thread) -> tuple[bool, int]:
            return thread.pid == thread.tid, sum(self.counts_by_thread[thread].values())

        # The best thread of a process comes last, and overwrites the others.
        return {thread.pid: thread.comm for thread in sorted(self.counts_by_thread, key=rank)}

    @property
    def is_difference(self) -> bool:
        """Whether this is a delta profile, which has negative weights."""
        return is_difference(self.counts_by_thread)

    @property
    def splits(self) -> list[Split]:
        """`Split.NONE`, followed by every split that gives more than one group."""
        useful = [split for split in Split if len(set(self._group_names(split).values())) > 1]
        return [Split.NONE, *useful]

    def groups(self, split: Split) -> dict[str, dict[int, int]]:
        """Return the stack counts of each group, sorted by the group's name."""
        groups: dict[str, dict[int, int]] = {}
        names = self._group_names(split)
        for thread, counts in self.counts_by_thread.items():
            group = groups.setdefault(names[thread], {})
            for stack, weight in counts.items():
                group[stack] = group.get(stack, 0) + weight
        return dict(sorted(groups.items()))

    def positive_groups(self, split: Split) -> Groups:
        """Return `groups` without negative weights. A delta profile is split by sign."""
        return split_by_sign(self.groups(split)) if self.is_difference else self.groups(split)

    def name_of(self, split: Split) -> str:
        """Return the word for a split. In a recording, commands are called targets."""
        if split is Split.COMMAND and any(thread.target for thread in self.counts_by_thread):
            return "target"
        return split.value

    def _group_names(self, split: Split) -> dict[Thread, str]:
        if split is not Split.PROCESS:
            return {thread: thread.group(split) for thread in self.counts_by_thread}
        process_names = self.process_names
        names = {}
        for thread in self.counts_by_thread:
            comm = process_names[thread.pid] if thread.pid else thread.comm
            names[thread] = thread._replace(comm=comm).group(split)
        return names


@dataclass(frozen=True, slots=True)
class ExportData:
    """What a writer needs. ``start``, ``duration`` and ``period`` are as in `Profile`."""

    groups: Groups
    table: StackTable
    meta: SvgMeta
    view: SvgView = DEFAULT_VIEW
    ring: SampleRing | None = None
    """The individual samples, for formats that can store their times."""
    start: float = 0.0
    duration: float = 0.0
    period: float = 0.0


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """Selects what is read from a profile."""

    format: Format | None = None
    """None detects the format from the content."""
    event: str | None = None
    """The perf event or pprof sample type. None selects the profile's main one."""
    weight_by_period: bool = False
    """Whether to count events, such as cycles or nanoseconds, instead of samples."""
    start: float = 0.0
    """The start of the time range, in seconds from the beginning of the profile."""
    end: float = inf
    """The exclusive end of the time range."""
    max_stack_bytes: int = MAX_STACK_BYTES

    @property
    def has_range(self) -> bool:
        """Whether only a part of the profile's time is selected."""
        return self.start > 0 or self.end < inf
