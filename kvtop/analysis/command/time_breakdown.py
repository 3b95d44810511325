"""The types that say where the wall-clock time of a finished command went.

`kvtop.analysis.command.account` computes a `RunAccount`, and the diagnosis puts it into words. Its
core is an `Outline`, which divides the time of the critical path (see `critical_path`) among
functions, waits and child commands.
"""

from __future__ import annotations

from functools import cached_property

from msgspec import Struct

from kvtop.analysis.outline.causes import causes
from kvtop.analysis.outline.model import InChildren, Outline, Part
from kvtop.model.events import ThreadState

MIN_NOTABLE_SECONDS = 0.03
"""The shortest time that can be reported as a cause of slowness. Anything shorter is unnoticeable,
and has hardly any samples."""
MIN_SAMPLES_TO_CALL_SPREAD = 20
"""The number of samples needed to report that no function dominates. With fewer, a dominant
function could be missed by chance."""


class RunAccount(Struct, frozen=True, dict=True):
    """A breakdown of where a command's run time went."""

    program: str
    seconds: float
    """The wall-clock time from execve(2) to the exit."""
    outline: Outline
    """The run time as a tree of parts, in seconds. In a child command's part, ``category.about`` is
    an `InChildren`."""
    samples: int = 0
    """The number of stack samples taken by perf or by the language runtimes' samplers, whichever is
    larger."""
    cores_used: float = 0.0
    """The command's CPU time per second of run time."""
    run_queue_seconds: float = 0.0
    """The run-queue delay on the critical path, including child commands. The estimated delay
    caused by kvtop or by the program's own threads is excluded."""
    children: tuple[InChildren, ...] = ()
    """The few longest-running child commands, whether or not the run waited for them. Very short
    ones are omitted."""
    is_mostly_children: bool = False
    """Whether child commands take most of the time, as in a build or a shell script."""
    is_mostly_idle: bool = False
    """Whether the program is idle for most of its time, like a server between requests. Sleeps do
    not count as idle time. The program's time excludes child commands and run-queue delay.
    """
    child_pids: frozenset[int] = frozenset()
    """The PIDs that are reported as child commands rather than broken down by function."""

    @cached_property
    def causes(self) -> list[Part]:
        """The parts of the run time that explain the slowness, longest first.

        Parts shorter than `MIN_NOTABLE_SECONDS` are omitted.
        """
        return [part for part in causes(self.outline) if part.weight >= MIN_NOTABLE_SECONDS]

    @property
    def was_sampled(self) -> bool:
        """Whether there are enough samples to conclude that no function dominates."""
        return self.samples >= MIN_SAMPLES_TO_CALL_SPREAD

    @property
    def main_state(self) -> ThreadState | None:
        """The thread state that best explains the run time.

        This is the state of the main cause or, without a cause, of the longest part of ``outline``.
        Run-queue delay is skipped. The result is None if no part is left, or if the chosen part
        mixes several states.
        """
        parts = [*self.causes, *sorted(self.outline.parts, key=lambda part: -part.weight)]
        states = (part.state for part in parts if part.state is not ThreadState.RUNNABLE)
        return next(states, None)
