"""Source locations and source text, sent as events so that a replay needs no files."""

from __future__ import annotations

from msgspec import Struct


class InlinedPath(Struct, frozen=True):
    """The samples of a native function that fell into one chain of inlined functions."""

    callee: str
    """The function called from there, or "" if the samples are leaves.

    An entry into the kernel, such as a page fault, has the name of the kernel's object.
    """
    functions: tuple[str, ...]
    """The inlined functions, outermost first. Empty for the function's own code."""
    samples: int


class FunctionLocation(Struct, frozen=True):
    """The hottest line of a native function, or its first line until the hottest is known."""

    time: float
    symbol: str
    object: str
    file: str
    line: int
    inlined_into: str = ""
    """The function that this one is inlined into, if any. Samples name only that function."""
    inlined: tuple[InlinedPath, ...] = ()


class WaitSite(Struct, frozen=True):
    """The line at which a native function calls another, on the stack of a blocked thread."""

    time: float
    symbol: str
    object: str
    callee: str
    file: str
    line: int
    """0 if threads were blocked in this callee from several lines."""
    function_lines: int = 0
    """How many source lines the whole function spans; 0 if unknown."""


class FunctionSource(Struct, frozen=True):
    """The source text of a function at the time of recording."""

    time: float
    symbol: str
    file: str
    first_line: int
    """The line number of ``lines[0]``."""
    lines: tuple[str, ...]


class SourceExcerpt(Struct, frozen=True):
    """The parts of a source file that sampled stacks refer to."""

    time: float
    file: str
    lines: tuple[tuple[int, str], ...]
    """The number and text of each line."""
    first_lines: tuple[tuple[str, int], ...]
    """The qualified name of each Python function, and the line where it starts."""
