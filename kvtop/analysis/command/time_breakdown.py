"""The types that say where the wall-clock time of a finished command went.

`kvtop.analysis.command.account` computes a `RunAccount`, and the diagnosis puts it into words. Its
core is an `Outline`, which divides the time of the critical path (see `critical_path`) among
functions, waits and child commands.
"""

from __future__ import annotations

from functools import cached_property

from msgspec import Struct

from kvtop.analysis.outline.causes import causes
from kvtop.analysis.outline.model import Outline, Part
from kvtop.model.events import ThreadState

MIN_NOTABLE_SECONDS = 0.03
"""The shortest part that can be blamed. Nobody notices less, and it has hardly any samples."""
MIN_SAMPLES_TO_CALL_SPREAD = 20
"""The samples needed to say that no function stands out. With fewer, a function may have most of
the time and yet few of the samples."""


class InChildren(Struct, frozen=True):
    """Time in a child command, or in several that differ only in their operands."""

    seconds: float
    """For how long the run waited for these commands."""
    command: str
    """The command line of the one that the run waited for the longest."""
    spans: tuple[tuple[float, float], ...]
    """When each command started and ended, in seconds since the start of the run."""

    @property
    def lifetime_seconds(self) -> float:
        """How long the commands ran in total, whether or not the run was waiting for them."""
        return sum(end - start for start, end in self.spans)


class RunAccount(Struct, frozen=True, dict=True):
    """Where the run time of a command went."""

    program: str
    seconds: float
    """The wall-clock time from execve(2) to the exit."""
    outline: Outline
    """The division of the run time, in seconds. In the part for a child command, ``category.about``
    is an `InChildren`."""
    samples: int = 0
    """The number of stack samples of perf or of the runtime samplers, whichever took more."""
    cores_used: float = 0.0
    """The command's CPU time per second of run time."""
    run_queue_seconds: float = 0.0
    """The critical path's run-queue delay, in child commands too, without the estimated part that
    kvtop or the program's own threads caused."""
    children: tuple[InChildren, ...] = ()
    """The longest few child commands of notable length, whether or not the run waited for them."""
    is_mostly_children: bool = False
    """Whether child commands take most of the time, as in a build or a shell script."""
    is_mostly_idle: bool = False
    """Whether the program mostly waits as a server does between two requests.

    Only its own time counts, without child commands and run-queue delay. Sleeps are not such waits.
    """
    child_pids: frozenset[int] = frozenset()
    """The processes that count as child commands, so that their functions are of no interest."""

    @cached_property
    def causes(self) -> list[Part]:
        """The parts that stand out and that anybody would notice, the longest first."""
        return [part for part in causes(self.outline) if part.weight >= MIN_NOTABLE_SECONDS]

    @property
    def was_sampled(self) -> bool:
        """Whether there are enough samples to say that nothing stands out."""
        return self.samples >= MIN_SAMPLES_TO_CALL_SPREAD

    @property
    def main_state(self) -> ThreadState | None:
        """The state of the first cause, or else of the longest part.

        Parts that are run-queue delay are skipped. It is None if no part is left, or if the chosen
        part mixes several states.
        """
        parts = [*self.causes, *sorted(self.outline.parts, key=lambda part: -part.weight)]
        states = (part.state for part in parts if part.state is not ThreadState.RUNNABLE)
        return next(states, None)
