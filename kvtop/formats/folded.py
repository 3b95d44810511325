"""Reads and writes folded stacks, the ``a;b;c 12`` lines that flamegraph.pl and inferno draw.

To preserve the kinds of frames, Python functions are written as perf names them
(``py::name:/path``), and kernel functions get the ``_[k]`` suffix of stackcollapse-perf.pl.

Functions that share a name are told apart by their binary or source file: ``init (libz.so.1)``,
``handler (/srv/a.js:4)``, ``[unknown] (libz.so.1)``.

Weights are samples, unless a comment says otherwise: ``# weights in ns, from 990 samples``.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import filterfalse, pairwise
from math import isfinite

from kvtop.formats.detect import AUSTIN_FULL_METRICS, FOLDED_WEIGHT
from kvtop.model.profile.frames import (
    NO_STACK,
    Frame,
    FrameKind,
    javascript_frame,
    managed_frame,
    strip_clone_suffix,
)
from kvtop.model.profile.languages import language_of_file
from kvtop.model.profile.languages.javascript import JAVASCRIPT
from kvtop.model.profile.languages.python import PYTHON, PYTHON_FILE
from kvtop.model.profile.stacks import FRAME_CODE, StackTable
from kvtop.model.profile.tree import Groups
from kvtop.model.profile.units import NANOSECONDS_PER_UNIT, SAMPLES_UNIT
from kvtop.util.sanitize import safe_text

_KERNEL_SUFFIX = "_[k]"
_WEIGHT = re.compile(FOLDED_WEIGHT)
_PY_SPY_FRAME = re.compile(r"(?P<name>.+) \((?P<file>[^()]+?)(:(?P<line>\d+))?\)")
_UNSYMBOLIZED_FRAME = re.compile(r"(?P<name>\[unknown[^\]]*\]) \((?P<object>.+)\)")
# Python's built-in sampling profiler uses austin's notation too.
_AUSTIN_FRAME = re.compile(rf"(?P<file>{PYTHON_FILE}):(?P<name>[^:]+):(?P<line>\d+)")
_AUSTIN_FULL_SUFFIX = re.compile(f"{AUSTIN_FULL_METRICS}$")
_AUSTIN_MODE = re.compile(r"# austin.*?\n# mode: (\w+)\n", re.DOTALL)
_AUSTIN_UNITS = {"wall": "us", "cpu": "us", "full": "us", "memory": "bytes"}
_TIME_HEADER = re.compile(
    rf"^# weights in ({'|'.join(NANOSECONDS_PER_UNIT)})(?:, from (\d{{1,15}}) samples)?\r?$",
    re.MULTILINE,
)
_HEADER_STARTS = "# weights in ", "# mode: "
_MAX_PLAIN_DIGITS = 20
_ONE_COMMA = re.compile(r"\d{1,100},\d{1,100}")
_THOUSANDS = re.compile(r"(?!0,)\d{1,3},\d{3}")
_SEPARATOR_OR_PART_OF_NAME = re.compile(
    r"(?<![^;])L[\w/$]++;(?=::)"  # a Java class in a perf map: Lorg/acme/Parser;::next
    r"|\([\[BCDFIJSZ]*+L[\w/$\[;]*+\)"  # a JVM signature: (Ljava/lang/String;I)
    r"|(?<=\))\[*+L[\w/$]++;(?=;|$)"  # the class that such a method returns
    r"|; \d++\]"  # a Rust array: [u8; 32]
    r"|(?P<separator>;)"
)
"""Matches either a frame separator or a piece of a function name that contains a semicolon. bcc and
other tools do not escape semicolons in names."""
_MAY_BE_PIECE_OF_NAME = re.compile(r"^::|^ \d|[()][\[BCDFIJSZ]*+L")
_DIFF_LINE = re.compile(r"(?P<stack>.+)(?P<before> \d+([.,]\d+)?)(?P<after> \d+([.,]\d+)?)\s*")


def write_folded(
    counts: Mapping[int, int], table: StackTable, root: str = "", divisor: int = 1
) -> str:
    """Return one line per stack, in sorted order.

    ``root``, such as the name of a process, becomes the first frame of every stack. Weights are
    divided by ``divisor``.
    """
    return _write_groups({root: counts}, table, _frame_names(table, [counts]), divisor)


def _write_groups(groups: Groups, table: StackTable, names: Mapping[int, str], divisor: int) -> str:
    lines = []
    for root, counts in groups.items():
        weights: dict[str, int] = {}
        prefix = [_escape(safe_text(root))] if root else []
        for stack, weight in counts.items():
            path = ";".join([*prefix, *map(names.__getitem__, table.frames(stack))])
            weights[path] = weights.get(path, 0) + weight
        lines += [
            f"{path or NO_STACK} {weights[path] if divisor == 1 else weights[path] / divisor}\n"
            for path in sorted(weights)
        ]
    return "".join(lines)


def time_header(unit: str, samples: int) -> str:
    """Return a comment line that declares the weights' time unit, or "" for a non-time unit."""
    if unit not in NANOSECONDS_PER_UNIT:
        return ""
    return f"# weights in {unit}, from {samples} samples\n" if samples else f"# weights in {unit}\n"


def write_folded_groups(groups: Groups, table: StackTable, divisor: int = 1) -> str:
    """Return the lines of all groups, each with its group's name as the first frame."""
    return _write_groups(groups, table, _frame_names(table, groups.values()), divisor)


def write_folded_diff(before: Groups, after: Groups, table: StackTable, divisor: int = 1) -> str:
    """Return lines of the form ``stack before after``, as difffolded.pl writes them."""
    names = _frame_names(table, [*before.values(), *after.values()])

    def weights_by_path(groups: Groups) -> dict[str, str]:
        lines = _write_groups(groups, table, names, divisor).splitlines()
        return {path: weight for path, _, weight in (line.rpartition(" ") for line in lines)}

    old, new = weights_by_path(before), weights_by_path(after)
    paths = sorted(old.keys() | new.keys())
    return "".join(f"{path} {old.get(path, 0)} {new.get(path, 0)}\n" for path in paths)


def _frame_names(table: StackTable, groups: Iterable[Mapping[int, int]]) -> dict[int, str]:
    """Return the name of each frame ID in some groups of stacks.

    A name is ambiguous if one group has it in several binaries, or in several files of one binary.
    """
    frames: dict[int, Frame] = {}
    in_several_objects, in_several_files = set[str](), set[str]()
    for counts in groups:
        files = defaultdict[str, dict[str, set[str]]](dict)
        for frame_id in set(memoryview(b"".join(map(table.packed, counts))).cast(FRAME_CODE)):
            frame = frames[frame_id] = table.frame(frame_id)
            files[_format_frame(frame)].setdefault(_object_of(frame), set()).add(frame.file)
        for name, files_by_object in files.items():
            # A frame may lack its binary or its file, and still be the same function.
            if len(files_by_object.keys() - {""}) > 1:
                in_several_objects.add(name)
            if any(len(paths - {""}) > 1 for paths in files_by_object.values()):
                in_several_files.add(name)
    names = {}
    for frame_id, frame in frames.items():
        name = _format_frame(frame)
        places = (
            _object_of(frame) if name in in_several_objects else "",
            frame.file if name in in_several_files else "",
        )
        names[frame_id] = _format_frame(frame, ", ".join(filter(None, places)))
    return names


def _object_of(frame: Frame) -> str:
    """Return a function's binary or, for JavaScript, the place where the function starts."""
    return f"{frame.file}:{frame.line}" if frame.is_script and frame.line else frame.object


def _format_frame(frame: Frame, place: str = "") -> str:
    if frame.kind is FrameKind.MANAGED:
        if frame.line:
            return _escape(f"{frame.symbol} ({frame.file}:{frame.line})")
        if frame.language == PYTHON.name:
            return _escape(f"py::{frame.symbol}:{frame.file}")
        if frame.file:
            return _escape(f"{frame.symbol} ({frame.file})")
    name = _escape(f"{frame.symbol} ({place})" if place else frame.symbol)
    return name + _KERNEL_SUFFIX if frame.kind is FrameKind.KERNEL else name


def _escape(name: str) -> str:
    return name.replace(";", ":")


class FoldedLines:
    """The lines of a file, which can be iterated once. The headers are noted on the way."""

    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = lines
        self._headers: list[str] = []
        self.count = 0
        """The number of lines so far, without blank lines at the end."""

    def __iter__(self) -> Iterator[str]:
        for number, raw_line in enumerate(self._lines, 1):
            # After "cat a.folded b.folded", each file's byte order mark is at the start of a line.
            line = raw_line.removeprefix("\ufeff")
            if number == 1 or line.startswith(_HEADER_STARTS):
                self._headers.append(line)
            if line and not line.isspace():
                self.count = number
            yield line

    @property
    def header(self) -> str:
        """The part of the file so far that `unit_of` and `sample_count_of` need."""
        return "".join(f"{line}\n" for line in self._headers)


def read_folded(
    lines: Iterable[str], table: StackTable, errors: list[str] | None = None
) -> dict[int, float]:
    """Parse folded lines into weights by stack ID. No line is kept in memory.

    Blank lines and comments are skipped. Any other line without a weight raises ValueError, unless
    ``errors`` is given: then the message is appended to it, and the line is skipped.
    """
    counts: dict[int, float] = {}
    frame_ids = _FrameIds(table)
    with_comma = Counter[tuple[int, str]]()
    for number, line in enumerate(lines, 1):
        path, _, word = line.rpartition(" ")
        weight: float | None
        if word.isdecimal() and len(word) <= _MAX_PLAIN_DIGITS and not line.startswith("#"):
            weight = int(word)
        elif _is_blank_or_comment(line):
            continue
        else:
            path, word = _split_weight(line)
            if _ONE_COMMA.fullmatch(word):
                stack = table.stack_id(frame_ids.of(path))
                counts.setdefault(stack, 0)
                with_comma[stack, word] += 1
                continue
            if (weight := _parse_weight(word)) is None:
                if not line.startswith("#"):
                    text = safe_text(line.rstrip("\r\n"), 80)
                    _report(f"line {number} does not end in a weight: {text}", errors)
                continue
        stack = table.stack_id(frame_ids.of(path))
        counts[stack] = counts.get(stack, 0) + weight
    # Tools write decimal commas in some locales. Only the whole file tells what 1,234 means.
    is_decimal = not all(_THOUSANDS.fullmatch(word) for _, word in with_comma)
    for (stack, word), repeats in with_comma.items():
        weight = float(word.replace(",", ".")) if is_decimal else int(word.replace(",", ""))
        counts[stack] += repeats * weight
    return counts


class _FrameIds:
    """Turns the path of a folded line into frame IDs."""

    def __init__(self, table: StackTable) -> None:
        self._by_name = cache(partial(parse_frame, table=table))
        self._by_plain_name: dict[str, int] = {}
        """Only the names that cannot be a piece of a longer name with a semicolon."""

    def of(self, path: str) -> list[int]:
        names = path.split(";")
        try:
            return list(map(self._by_plain_name.__getitem__, names))
        except KeyError:
            new_names = list(filterfalse(self._by_plain_name.__contains__, names))
        if any(map(_MAY_BE_PIECE_OF_NAME.search, new_names)):
            return list(map(self._by_name, _split_frames(path)))
        self._by_plain_name |= zip(new_names, map(self._by_name, new_names), strict=True)
        return list(map(self._by_plain_name.__getitem__, names))


def _split_frames(path: str) -> list[str]:
    matches = _SEPARATOR_OR_PART_OF_NAME.finditer(path)
    separators = [match.start() for match in matches if match["separator"]]
    return [path[start + 1 : end] for start, end in pairwise([-1, *separators, len(path)])]


def parse_frame(name: str, table: StackTable) -> int:
    """Return the frame ID for one name in a folded stack."""
    source = _PY_SPY_FRAME.fullmatch(name) or _AUSTIN_FRAME.fullmatch(name)
    if source and source["line"] and language_of_file(source["file"]) is JAVASCRIPT:
        return table.intern(javascript_frame(source["name"], source["file"], int(source["line"])))
    if unsymbolized := _UNSYMBOLIZED_FRAME.fullmatch(name):
        return table.frame_id(*unsymbolized.groups())
    # The file of a Python script need not have a suffix.
    if not source or not (
        source["name"] == "<module>" or language_of_file(source["file"]).is_managed
    ):
        return table.frame_id(strip_clone_suffix(name), "")
    return table.intern(managed_frame(source["name"], source["file"], int(source["line"] or 0)))


def split_difference(lines: Iterable[str]) -> tuple[list[str], list[str]] | None:
    """Split ``stack before after`` lines into two lists of folded lines: (before, after).

    Return None at the first line that lacks that form.
    """
    matches = []
    for line in lines:
        if _is_blank_or_comment(line):
            continue
        match = _DIFF_LINE.fullmatch(line)
        if match is None:
            return None
        matches.append(match)
    # Without any real stack, "CPU 0 12" is more likely a thread name and one weight.
    if not any(";" in match["stack"] for match in matches):
        return None
    before = [match["stack"] + match["before"] for match in matches]
    after = [match["stack"] + match["after"] for match in matches]
    return before, after


def unit_of(text: str) -> str:
    """Return the unit of a file's weights: samples, unless a header says otherwise.

    Raises ValueError if files with different units were concatenated.
    """
    units = sorted({unit for unit, _ in _TIME_HEADER.findall(text)})
    if len(units) > 1:
        raise ValueError(f"it mixes weights in {' and '.join(units)}: convert them to one unit")
    if units:
        return str(units[0])
    mode = _AUSTIN_MODE.match(text)
    return _AUSTIN_UNITS.get(mode[1], SAMPLES_UNIT) if mode else SAMPLES_UNIT


def sample_count_of(text: str) -> int:
    """Return the total sample count in a file's headers, or 0 if any header lacks one."""
    counts = [int(samples or 0) for _, samples in _TIME_HEADER.findall(text)]
    return sum(counts) if all(counts) else 0


def _is_blank_or_comment(line: str) -> bool:
    # A # alone does not make a comment: JavaScript's private methods start with one.
    return not line.strip() or (line.startswith("# ") and ";" not in line)


def _split_weight(line: str) -> tuple[str, str]:
    path, _, last_word = line.rstrip().rpartition(" ")
    if "\t" in last_word:
        path, _, last_word = line.rstrip().rpartition("\t")
    return path, last_word


def _parse_weight(text: str) -> float | None:
    if _WEIGHT.fullmatch(text) is None:
        return None
    text = _AUSTIN_FULL_SUFFIX.sub("", text).replace(",", "")
    number = float(text)
    if not isfinite(number):
        return None
    return int(text) if text.lstrip("+-").isdecimal() else number


def _report(message: str, errors: list[str] | None) -> None:
    if errors is None:
        raise ValueError(message)
    errors.append(message)
