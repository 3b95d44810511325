"""The types that all formats share. Readers return a `Profile`; writers take `ExportData`."""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from kvtop.config.settings import UsageError
from kvtop.events import ON_CPU, StackSample, is_cpu_time, pid_on_host
from kvtop.formats.detect import Format
from kvtop.formats.differences import is_difference, split_by_sign
from kvtop.formats.svg.write import DEFAULT_VIEW, SvgMeta, SvgView
from kvtop.formats.units import NANOSECONDS_PER_UNIT, SAMPLES_UNIT
from kvtop.profile.ring import HOST_SEPARATOR, SampleRing, host_of
from kvtop.profile.stacks import MAX_STACK_BYTES, StackTable
from kvtop.profile.tree import Groups

if TYPE_CHECKING:
    from kvtop.recording.reader import Recording
    from kvtop.state.run_state import RunState

SampleSink = Callable[[list[StackSample]], None]
"""Receives batches of timestamped samples, in file order, while a file is being read."""

_MIN_SAMPLING_PERIOD_NS = 100_000
"""That of 10 kHz. Real counts have rare stacks, so if no weight is smaller, they are periods."""


def measures_cpu_time(event: str) -> bool:
    """Return whether a perf event or a pprof sample type measures time on a CPU."""
    return is_cpu_time(event) or event in (ON_CPU, "cpu")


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
    is_whole_run: bool = False
    """Whether the format covers a program from its start to its end, so that totals compare."""
    samples_by_thread: CountsByThread = field(default_factory=dict)
    """The number of samples behind each weight, if the weights are times and the file has both."""
    nanoseconds_by_thread: CountsByThread = field(default_factory=dict)
    """The time that the samples stand for, if the weights are samples and the file has both."""

    @property
    def is_time(self) -> bool:
        """Whether the weights are times."""
        return self.meta.unit in NANOSECONDS_PER_UNIT

    @property
    def sample_count(self) -> int:
        """The number of samples that determines the sampling error; 0 if it is unknown.

        Where some samples stand for more time than others, this is Kish's effective sample size.
        """
        if self.meta.unit != SAMPLES_UNIT:
            return self._effective_sample_size()
        weights = [
            weight for counts in self.counts_by_thread.values() for weight in counts.values()
        ]
        # Folded text has no unit, and databases and stackcollapse-perf.pl write periods into it.
        are_periods = min(weights, default=0) >= _MIN_SAMPLING_PERIOD_NS
        return 0 if are_periods else sum(weights)

    @property
    def stacks(self) -> set[int]:
        """The IDs of all stacks that have a weight, samples or time."""
        measures = self.counts_by_thread, self.samples_by_thread, self.nanoseconds_by_thread
        return {stack for measure in measures for counts in measure.values() for stack in counts}

    def keep_stacks(self, kept: Set[int]) -> None:
        """Drop all other stacks."""
        self.counts_by_thread = _only_stacks(self.counts_by_thread, kept)
        self.samples_by_thread = _only_stacks(self.samples_by_thread, kept)
        self.nanoseconds_by_thread = _only_stacks(self.nanoseconds_by_thread, kept)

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
        return self._grouped(self.counts_by_thread, split)

    def sample_groups(self, split: Split) -> dict[str, dict[int, int]]:
        """Like `groups`, for ``samples_by_thread``."""
        return self._grouped(self.samples_by_thread, split)

    def nanosecond_groups(self, split: Split) -> dict[str, dict[int, int]]:
        """Like `groups`, for ``nanoseconds_by_thread``."""
        return self._grouped(self.nanoseconds_by_thread, split)

    def _effective_sample_size(self) -> int:
        total, variance = 0, 0.0
        for thread, samples in self.samples_by_thread.items():
            weights = self.counts_by_thread.get(thread, {})
            for stack, count in samples.items():
                if count > 0:
                    total += weights.get(stack, 0)
                    variance += weights.get(stack, 0) ** 2 / count
        return round(total**2 / variance) if variance else 0

    def _grouped(self, measure: CountsByThread, split: Split) -> dict[str, dict[int, int]]:
        groups: dict[str, dict[int, int]] = {}
        names = self._group_names(split)
        for thread, counts in measure.items():
            group = groups.setdefault(names.get(thread, thread.group(split)), {})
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


def _only_stacks(measure: CountsByThread, kept: Set[int]) -> CountsByThread:
    return {
        thread: remaining
        for thread, counts in measure.items()
        if (remaining := {stack: weight for stack, weight in counts.items() if stack in kept})
    }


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
    samples: Groups = field(default_factory=dict)
    """The number of samples behind each weight, if the weights are times and it is known."""
    nanoseconds: Groups = field(default_factory=dict)
    """The time that the samples stand for, if the weights are samples and it is known."""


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
