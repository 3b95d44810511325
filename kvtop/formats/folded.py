"""Reads and writes folded stacks, the ``a;b;c 12`` lines that flamegraph.pl and inferno draw.

To preserve the kinds of frames, Python functions are written as perf names them
(``py::name:/path``), and kernel functions get the ``_[k]`` suffix of stackcollapse-perf.pl.

Functions that share a name are told apart by their binary or source file: ``init (libz.so.1)``,
``handler (/srv/a.js:4)``, ``[unknown] (libz.so.1)``.

Weights are samples, unless a comment says otherwise: ``# weights in ns, from 990 samples``.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import pairwise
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
# A weight whose comma cannot be a thousands separator.
_DECIMAL_COMMA_LINE = re.compile(r"^.+[ \t](0,\d+|\d+,(?!\d{3}$)\d+|\d{4,},\d+)$", re.MULTILINE)
_WEIGHT_WITH_COMMA = re.compile(r"(?<=[ \t])(\d+),(\d+)$", re.MULTILINE)
_SEPARATOR_OR_PART_OF_NAME = re.compile(
    r"(?<![^;])L[\w/$]++;(?=::)"  # a Java class in a perf map: Lorg/acme/Parser;::next
    r"|\([\[BCDFIJSZ]*+L[\w/$\[;]*+\)"  # a JVM signature: (Ljava/lang/String;I)
    r"|(?<=\))\[*+L[\w/$]++;(?=;|$)"  # the class that such a method returns
    r"|; \d++\]"  # a Rust array: [u8; 32]
    r"|(?P<separator>;)"
)
"""Matches either a frame separator or a piece of a function name that contains a semicolon. bcc and
other tools do not escape semicolons in names."""
_MAY_HAVE_SEMICOLON_IN_NAME = re.compile(r";::|; \d|[()][\[BCDFIJSZ]*+L")
_DIFF_LINE = re.compile(r"(?P<stack>.+)(?P<before> \d+(\.\d+)?)(?P<after> \d+(\.\d+)?)\s*")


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


def read_folded(
    lines: Iterable[str], table: StackTable, errors: list[str] | None = None
) -> dict[int, float]:
    """Parse folded lines into weights by stack ID.

    Blank lines and comments are skipped. Any other line without a weight raises ValueError, unless
    ``errors`` is given: then the message is appended to it, and the line is skipped.
    """
    counts: dict[int, float] = {}
    frame_ids: dict[str, int] = {}
    # Some profilers write one line per sample, so most lines are repeats.
    parsed_lines: dict[str, tuple[int, float]] = {}
    for number, raw_line in enumerate(lines, 1):
        if (parsed := parsed_lines.get(raw_line)) is not None:
            counts[parsed[0]] += parsed[1]
            continue
        line = raw_line.rstrip("\r\n")
        if _is_blank_or_comment(line):
            continue
        path, weight = _split_weight(line)
        if weight is None:
            if not line.startswith("#"):
                _report(f"line {number} does not end in a weight: {safe_text(line, 80)}", errors)
            continue
        names = _split_frames(path)
        try:
            frames = [frame_ids[name] for name in names]
        except KeyError:
            for name in names:
                if name not in frame_ids:
                    frame_ids[name] = parse_frame(name, table)
            frames = [frame_ids[name] for name in names]
        stack = table.stack_id(frames)
        counts[stack] = counts.get(stack, 0) + weight
        parsed_lines[raw_line] = stack, weight
    return counts


def _split_frames(path: str) -> list[str]:
    if _MAY_HAVE_SEMICOLON_IN_NAME.search(path) is None:
        return path.split(";")  # A plain split is several times faster.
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
    if source is None or not language_of_file(source["file"]).is_managed:
        return table.frame_id(strip_clone_suffix(name), "")
    return table.intern(managed_frame(source["name"], source["file"], int(source["line"] or 0)))


def split_difference(lines: list[str]) -> tuple[list[str], list[str]] | None:
    """Split ``stack before after`` lines into two lists of folded lines: (before, after).

    Return None unless every line has that form.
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


def with_decimal_points(text: str) -> str:
    """Replace decimal commas in weights, which tools write in some locales."""
    if _DECIMAL_COMMA_LINE.search(text) is None:
        return text
    return _WEIGHT_WITH_COMMA.sub(r"\1.\2", text)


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


def _split_weight(line: str) -> tuple[str, float | None]:
    path, _, last_word = line.rstrip().rpartition(" ")
    if "\t" in last_word:
        path, _, last_word = line.rstrip().rpartition("\t")
    return path, _parse_weight(last_word)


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
