"""Turns what debug information says about an address into the frames of a stack."""

from __future__ import annotations

from collections.abc import Sequence

from kvtop.model.events import SourceCall
from kvtop.model.profile.cython import source_name
from kvtop.model.profile.frames import Frame, FrameKind, strip_clone_suffix
from kvtop.model.profile.mypyc import python_name

MAX_CALLS_PER_ADDRESS = 64
"""Rust's iterators are inlined some dozens deep. Deeper functions count for their callers."""
_MAX_LINE = 1 << 20
"""A recording may not have more. SQLite, as one file, has a quarter of that."""


def frames_at(function: Frame, calls: Sequence[SourceCall]) -> list[Frame]:
    """Return the frames of an address, outermost first. ``function`` is from the symbol table."""
    frames = [
        Frame(
            call.symbol if depth else _fuller_name(function.symbol, call.symbol),
            function.object,
            FrameKind.NATIVE if call.symbol or depth else function.kind,
            call.file,
            valid_line(call.line),
            is_inlined=depth > 0,
            is_one_liner=call.is_one_liner,
        )
        for depth, call in enumerate(calls[:MAX_CALLS_PER_ADDRESS])
    ]
    return frames or [function]


def valid_line(line: int) -> int:
    """Return an untrusted line number, or 0 if no file has such a line."""
    return line if 0 <= line <= _MAX_LINE else 0


def _fuller_name(in_symbol_table: str, in_debug_info: str) -> str:
    """With ``-g1``, debug information has a name without its class, or none at all."""
    symbol = strip_clone_suffix(in_symbol_table)
    if python_name(source_name(in_debug_info)) != in_debug_info:
        return symbol  # Cython or mypyc has generated it, and the symbol has been decoded.
    return symbol if not in_debug_info or symbol.endswith(f"::{in_debug_info}") else in_debug_info
