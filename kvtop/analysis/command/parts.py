"""The parts into which the run time of a command is divided."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from msgspec import Struct

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.hot_path import MIN_SELF_SHARE, HotPath
from kvtop.model.events import ThreadState
from kvtop.model.profile.frames import UNSAMPLED_KERNEL

MIN_NOTABLE_SECONDS = 0.03
"""Nobody notices a shorter part, and it has hardly any samples."""


@dataclass(frozen=True)
class InFunction:
    """Time in one function and its callees, in one state."""

    seconds: float
    state: ThreadState
    function: AppFunction
    caller: AppFunction | None = None
    """The application function that it is mostly called from."""
    hot_path: HotPath | None = field(default=None, compare=False)


class InChildren(Struct, frozen=True):
    """Time in a child command, or in several that differ only in their operands."""

    seconds: float
    command: str
    """The command line of the one that the run waited for the longest."""
    spans: tuple[tuple[float, float], ...]
    """When each one started and ended, in seconds since the start of the run."""
    state: ThreadState = ThreadState.CHILD

    @property
    def lifetime_seconds(self) -> float:
        """How long they ran in total, whether or not the run was waiting for them."""
        return sum(end - start for start, end in self.spans)


class Remainder(StrEnum):
    """Why some time is not listed under a function."""

    IMPORTS = "imports"
    SMALL_FUNCTIONS = "other functions"
    UNKNOWN_FUNCTION = "unknown function"
    KERNEL = UNSAMPLED_KERNEL.symbol
    RUN_QUEUE = "waiting for a CPU"
    UNOBSERVED = "not observed"
    OTHER = "other"


class Elsewhere(Struct, frozen=True):
    """Time that belongs to no single function or command."""

    seconds: float
    state: ThreadState | None
    """None if it is a mixture."""
    what: Remainder


RunPart = InFunction | InChildren | Elsewhere


class RunAccount(Struct, frozen=True):
    """Where the run time of a command went."""

    program: str
    seconds: float
    parts: tuple[RunPart, ...]
    """They add up to `seconds`. The longest is first, and `Remainder.OTHER` is last."""
    cores_used: float = 0.0
    cores: int = 0
    """How many it was allowed to use."""
    has_several_threads: bool = False
    run_queue_seconds: float = 0.0
    """For how long the critical path waited for a CPU, in child commands too."""
    in_parallel: tuple[InChildren, ...] = ()
    """The child commands that the run hardly waited for."""
    child_pids: frozenset[int] = frozenset()
    """The processes that count as child commands, so that their functions are of no interest."""
    source_line: str = ""
    """The text of the line of `main_function`, if it is known."""

    @property
    def main_part(self) -> RunPart:
        """The part that explains the run best: a function or a command, unless all are small."""
        own = [part for part in self.parts if part.state not in (ThreadState.RUNNABLE, None)]
        named = [
            part
            for part in filter(self.stands_out, own)
            if not isinstance(part, Elsewhere) or part.what is Remainder.KERNEL
        ]
        return (named or own or self.parts)[0]

    @property
    def main_function(self) -> AppFunction | None:
        """The function of `main_part`, if it has one."""
        return self.main_part.function if isinstance(self.main_part, InFunction) else None

    def stands_out(self, part: RunPart) -> bool:
        """Return whether a part is a large share of the time that was not lost to a busy host."""
        return part.seconds >= MIN_SELF_SHARE * self._own_seconds

    @property
    def _own_seconds(self) -> float:
        return sum(part.seconds for part in self.parts if part.state is not ThreadState.RUNNABLE)

    @property
    def is_mostly_children(self) -> bool:
        """Whether child commands take most of the time, as in a build or a shell script."""
        in_children = sum(part.seconds for part in self.parts if isinstance(part, InChildren))
        return in_children > self._own_seconds / 2
