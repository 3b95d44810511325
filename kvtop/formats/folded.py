"""Reads and writes folded stacks, ``a;b;c 12``, the text that flamegraph.pl and inferno draw.

Python frames are written as perf names them (``py::name:/path``), kernel frames with the ``_[k]``
suffix that stackcollapse-perf.pl uses, so that a file that is read again keeps its kinds.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from math import isfinite

from kvtop.formats.detect import FULL, WEIGHT
from kvtop.profile.frames import (
    NO_STACK,
    PYTHON_FILE,
    Frame,
    FrameKind,
    managed_frame,
    strip_clone_suffix,
)
from kvtop.profile.stacks import StackTable
from kvtop.util.sanitize import safe_text

_KERNEL_SUFFIX = "_[k]"
_NUMBER = re.compile(WEIGHT)
_AUSTIN_FULL = re.compile(f"{FULL}$")
_PY_SPY = re.compile(rf"(?P<name>.+) \((?P<file>{PYTHON_FILE})(:(?P<line>\d+))?\)")
# Austin and Python's own sampling profiler write frames in this way.
_FILE_FIRST = re.compile(rf"(?P<file>{PYTHON_FILE}):(?P<name>[^:]+):(?P<line>\d+)")
_AUSTIN_MODE = re.compile(r"# austin.*?\n# mode: (\w+)\n", re.DOTALL)
_AUSTIN_UNITS = {"wall": "us", "cpu": "us", "full": "us", "memory": "bytes"}
# A line like this shows that the file's commas are decimal commas, not thousands separators.
_DECIMAL_COMMA = re.compile(r"^.+[ \t](0,\d+|\d+,(?!\d{3}$)\d+|\d{4,},\d+)$", re.MULTILINE)
_COMMA = re.compile(r"(?<=[ \t])(\d+),(\d+)$", re.MULTILINE)
_TWO_WEIGHTS = re.compile(r"(?P<stack>.+)(?P<before> \d+(\.\d+)?)(?P<after> \d+(\.\d+)?)\s*")


def write_folded(
    counts: Mapping[int, int], table: StackTable, root: str = "", divisor: int = 1
) -> str:
    """Write one line per stack, sorted; ``root`` (a process or node) is put before each.

    Weights are divided by ``divisor``.
    """
    names: dict[int, str] = {}
    merged: dict[str, int] = {}
    prefix = [_escape(safe_text(root))] if root else []
    for stack, weight in counts.items():
        parts = prefix.copy()
        for frame_id in table.frames(stack):
            name = names.get(frame_id)
            if name is None:
                name = names[frame_id] = folded_name(table.frame(frame_id))
            parts.append(name)
        line = ";".join(parts)
        merged[line] = merged.get(line, 0) + weight
    return "".join(
        f"{line or NO_STACK} {merged[line] if divisor == 1 else merged[line] / divisor}\n"
        for line in sorted(merged)
    )


def write_folded_diff(
    before: Mapping[str, Mapping[int, int]],
    after: Mapping[str, Mapping[int, int]],
    table: StackTable,
    divisor: int = 1,
) -> str:
    """Write lines ``stack before after``, as difffolded.pl does and flamegraph.pl draws.

    Both sides are folds by group, '' where there is none; weights are divided by ``divisor``.
    """
    sides: list[dict[str, str]] = []
    for groups in (before, after):
        lines = "".join(write_folded(fold, table, name, divisor) for name, fold in groups.items())
        stacks_and_weights = (line.rpartition(" ") for line in lines.splitlines())
        sides.append({stack: weight for stack, _, weight in stacks_and_weights})
    old, new = sides
    stacks = sorted(old.keys() | new.keys())
    return "".join(f"{stack} {old.get(stack, 0)} {new.get(stack, 0)}\n" for stack in stacks)


def folded_name(frame: Frame) -> str:
    """A frame as one field of a folded line; ``;`` becomes ``:`` as in stackcollapse-perf.pl."""
    if frame.kind is FrameKind.MANAGED:
        if frame.line:
            return _escape(f"{frame.symbol} ({frame.file}:{frame.line})")
        return _escape(f"py::{frame.symbol}:{frame.file}")
    if frame.kind is FrameKind.KERNEL:
        return _escape(frame.symbol) + _KERNEL_SUFFIX
    return _escape(frame.symbol)


def read_folded(
    lines: Iterable[str], table: StackTable, faults: list[str] | None = None
) -> dict[int, float]:
    """Read folded lines of any tool into a fold (stack id -> weight).

    Blank lines and ``#`` comments are skipped. Any other line without a weight at its end raises
    ValueError; with ``faults`` its description is added there instead.
    """
    counts: dict[int, float] = {}
    ids: dict[str, int] = {}
    # Some profilers write one line per sample, so most lines have been seen before.
    parsed_lines: dict[str, tuple[int, float]] = {}
    for number, line in enumerate(lines, 1):
        if (parsed := parsed_lines.get(line)) is not None:
            counts[parsed[0]] += parsed[1]
            continue
        text = line.rstrip("\r\n")
        if _is_blank_or_comment(text):
            continue
        stack_text, _, last = text.rstrip().rpartition(" ")
        weight = _weight(last)
        if weight is None and "\t" in last:
            stack_text, _, last = text.rstrip().rpartition("\t")
            weight = _weight(last)
        if weight is None:
            if text.startswith("#"):
                continue
            fault = f"line {number}: no weight at the end: {safe_text(text, 80)}"
            if faults is None:
                raise ValueError(fault)
            faults.append(fault)
            continue
        names = stack_text.split(";")
        try:
            stack = table.stack_id([ids[name] for name in names])
        except KeyError:
            ids.update((name, frame_of(name, table)) for name in names if name not in ids)
            stack = table.stack_id([ids[name] for name in names])
        counts[stack] = counts.get(stack, 0) + weight
        parsed_lines[line] = stack, weight
    return counts


def with_decimal_points(text: str) -> str:
    """Replace decimal commas, which some countries' programs write, by points."""
    return _COMMA.sub(r"\1.\2", text) if _DECIMAL_COMMA.search(text) else text


def split_difference(lines: list[str]) -> tuple[list[str], list[str]] | None:
    """Split the lines of a difference (``stack before after``) into those of each side."""
    matches = []
    for line in lines:
        if _is_blank_or_comment(line):
            continue
        match = _TWO_WEIGHTS.fullmatch(line)
        if match is None:
            return None
        matches.append(match)
    # "CPU 0 12" alone is a thread's name and a weight.
    if not any(";" in match["stack"] for match in matches):
        return None
    before, after = ([m["stack"] + m[side] for m in matches] for side in ("before", "after"))
    return before, after


def _is_blank_or_comment(line: str) -> bool:
    # A private method of JavaScript begins with a # as well.
    return not line.strip() or (line.startswith("# ") and ";" not in line)


def unit_of(text: str) -> str:
    mode = _AUSTIN_MODE.match(text)
    return _AUSTIN_UNITS.get(mode[1], "samples") if mode else "samples"


def _weight(text: str) -> float | None:
    if _NUMBER.fullmatch(text) is None:
        return None
    text = _AUSTIN_FULL.sub("", text).replace(",", "")
    number = float(text)
    if not isfinite(number):
        return None
    return int(text) if text.lstrip("+-").isdecimal() else number


def frame_of(name: str, table: StackTable) -> int:
    match = _PY_SPY.fullmatch(name) or _FILE_FIRST.fullmatch(name)
    if match is not None:
        line = int(match["line"] or 0)
        return table.intern(managed_frame(match["name"], match["file"], line))
    return table.frame_id(strip_clone_suffix(name), "")


def _escape(name: str) -> str:
    return name.replace(";", ":")
