"""Data of the screen of one function: its source lines and instructions, with their samples."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Instruction:
    """One machine instruction: the samples that were taken in it, and the line it came from.

    ``file`` is '' and ``line`` 0 where the line table does not say.
    """

    address: int
    samples: int
    text: str
    file: str = ""
    line: int = 0


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A source file and the samples per line (1 is the first), as far as lines are known.

    ``lines`` is safe text, empty where the file cannot be read. ``first`` is the line where the
    function begins, 0 where unknown. ``samples`` were taken in the line itself, ``totals`` in it or
    in what it called; those are empty where they are not known.
    """

    name: str
    lines: tuple[str, ...]
    first: int = 0
    samples: Mapping[int, int] = field(default_factory=dict)
    totals: Mapping[int, int] = field(default_factory=dict)

    @property
    def weight(self) -> int:
        return sum(self.samples.values())


@dataclass(frozen=True, slots=True)
class Listing:
    """A function as measured: its source and machine code with the samples in them."""

    samples: int = 0
    """Taken in the function itself, not in what it called."""
    files: tuple[SourceFile, ...] = ()
    """The function's own source first, then the sources of code that was inlined into it."""
    instructions: tuple[Instruction, ...] = ()
    remark: str = ""
    """One sentence on what is missing and why."""
    seconds: float | None = None
    """Length of the recording with these samples; None where there is none."""
    sampler: str = ""
    """Who took the samples, if not perf."""
    total: int = 0
    """Samples of the function and what it called; only other samplers than perf know it."""
    more: bool = False
    """Whether a later request will find more."""
    line: int = 0
    """The line of the first file to show first; 0 for the one with the most samples."""
