"""Opens a profile of any program: detects its format, and calls the reader of that format."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO

from kvtop import __version__
from kvtop.formats.detect import GZIP, HEAD_SIZE, Format, UnknownFormat, detect, is_recording
from kvtop.formats.differences import fallen_and_risen
from kvtop.formats.firefox import read_firefox
from kvtop.formats.folded import read_folded, split_difference, unit_of, with_decimal_points
from kvtop.formats.model import Profile, ProfileError, ReadOptions, SampleSink, Thread
from kvtop.formats.pprof import read_pprof
from kvtop.formats.speedscope import read_speedscope
from kvtop.formats.svg.read import read_flamegraph_svg
from kvtop.formats.svg.write import SvgMeta, read_svg
from kvtop.formats.units import integer_weights
from kvtop.formats.unpacked import in_utf8, metered, unpacked
from kvtop.profile.stacks import StackTable
from kvtop.util import budget
from kvtop.util.formatting import amount
from kvtop.util.sanitize import safe_text

STDIN = "-"


def open_profile(
    name: str, options: ReadOptions | None = None, sink: SampleSink | None = None
) -> Profile:
    """Read a file, or standard input where the name is "-"; ProfileError says why not."""
    profile = open_run(name, options, sink)
    _check_samples(profile, name, options or ReadOptions())
    return profile


def open_run(
    name: str, options: ReadOptions | None = None, sink: SampleSink | None = None
) -> Profile:
    """Read a profile, which may be a run without samples: that has other figures.

    ``sink`` is given the samples of other files: a run has them in its store.
    """
    options = options or ReadOptions()
    safe_name = _safe_name(name)
    try:
        with nullcontext(sys.stdin.buffer) if name == STDIN else Path(name).open("rb") as file:
            profile = _read(file, name, safe_name, options, sink)
    except OSError as error:
        raise ProfileError(f"cannot read {safe_name}: {error.strerror or error}.") from error
    except UnknownFormat as error:
        raise ProfileError(f"{safe_name} is not a profile that can be read: {error}.") from error
    except ValueError as error:
        raise ProfileError(f"cannot read {safe_name}: {error}.") from error
    budget.credit_parsed()
    if profile.state is None:
        _check_samples(profile, name, options)
    if profile.is_difference:
        fell, rose = fallen_and_risen(profile.counts_by_thread)
        risen, fallen = (sum(sum(fold.values()) for fold in side.values()) for side in (rose, fell))
        unit = profile.meta.unit
        profile.notes.append(
            f"its weights are differences: {amount(risen, unit)} more, {amount(fallen, unit)} less"
        )
    return profile


def _safe_name(name: str) -> str:
    return "standard input" if name == STDIN else safe_text(name, 200)


def _check_samples(profile: Profile, name: str, options: ReadOptions) -> None:
    if any(any(counts.values()) for counts in profile.counts_by_thread.values()):
        return
    if options.has_range:
        raise ProfileError(f"{_safe_name(name)} holds no samples in that time: choose another.")
    raise ProfileError(f"{_safe_name(name)} holds no samples: record for longer, or another event.")


def _read(
    file: IO[bytes], name: str, safe_name: str, options: ReadOptions, sink: SampleSink | None
) -> Profile:
    head = file.read(HEAD_SIZE)
    # perf must open its files itself, and cannot open packed ones or pipes: those are copied first.
    source = name if Path(name).is_file() else STDIN
    is_packed = head.startswith(GZIP) and not is_recording(head)
    original = file
    if not is_recording(head):  # a recording meters itself
        file = metered(head, file, compressed=is_packed)
    if is_packed:
        file = unpacked(head, file)
        head = file.read(HEAD_SIZE)
        source = STDIN
    if not head.strip():
        hint = "what should have written it failed or found nothing"
        raise ProfileError(f"{safe_name} is empty: {hint}.")
    head, file = in_utf8(head, file)
    form = options.format or detect(head, unpacked=is_packed)
    table = StackTable(options.max_stack_bytes)
    if form is Format.PERF_SCRIPT:
        profile = _read_perf_text(head, file, options, sink)
    elif form is Format.PERF_DATA:
        owner = os.fstat(original.fileno()).st_uid
        profile = _read_perf_data(head, file, source, owner, options, sink)
    elif form is Format.RECORDING:
        profile = _read_recorded(head, file, source, options)
    elif options.has_range:
        raise ProfileError(
            f"{safe_name} is {form}, which has no times: leave --start and --end out."
        )
    elif options.weight_by_period:
        raise ProfileError(f"{safe_name} is {form}, which has no periods: leave --weight out.")
    elif form is Format.PPROF:
        profile = read_pprof(head + file.read(), table, options.event)
    else:
        read = partial(_read_firefox, name=name) if form is Format.FIREFOX else _READERS[form]
        profile = read(head + file.read(), table)
        if options.event not in (None, profile.meta.event):
            raise ProfileError(f"{safe_name} is {form}, which holds one event: leave --event out.")
    meta = replace(
        profile.meta,
        title=profile.meta.title or ("" if name == STDIN else Path(name).name),
        version=profile.meta.version or __version__,
    )
    return replace(profile, meta=meta)


def _read_perf_text(
    head: bytes, file: IO[bytes], options: ReadOptions, sink: SampleSink | None
) -> Profile:
    # Loaded here, because its modules take longer to load than most profiles to read.
    from kvtop.formats.perf import read as perf

    return perf.read_perf_text(head, file, options, sink)


def _read_perf_data(
    head: bytes,
    file: IO[bytes],
    name: str,
    owner: int,
    options: ReadOptions,
    sink: SampleSink | None,
) -> Profile:
    from kvtop.formats.perf import read as perf

    if name != STDIN:
        return perf.read_perf_data(name, options, sink)
    # perf cannot read them from a pipe.
    with perf.copied(head, file, ".perf.data") as path:
        return perf.read_perf_data(path, options, sink, copied_from_uid=owner)


def _read_recorded(head: bytes, file: IO[bytes], name: str, options: ReadOptions) -> Profile:
    from kvtop.formats.perf.read import copied
    from kvtop.formats.run import read_run

    if name != STDIN:
        return read_run(name, options)
    with copied(head, file, ".kvtop") as path:
        try:
            return read_run(path, options)
        except ProfileError as error:
            raise ProfileError(str(error).replace(path, "standard input")) from error


# Formats that are read whole


def _text(data: bytes) -> str:
    return data.decode(errors="replace")


def _read_folded(data: bytes, table: StackTable) -> Profile:
    text = _text(data)
    lines = with_decimal_points(text.replace("\r\n", "\n").rstrip()).split("\n")
    notes = []
    faults: list[str] = []
    if (sides := split_difference(lines)) is not None:
        before, counts = (read_folded(side, table) for side in sides)
        for stack, weight in before.items():
            counts[stack] -= weight
        if not any(counts.values()):
            raise ValueError("the two weights of each line are the same, so nothing differs")
        notes.append("of the two weights of each line the difference is shown")
    else:
        counts = read_folded(lines, table, faults)
    groups, unit = integer_weights({"": counts}, unit_of(text))
    if 2 * len(faults) >= len(lines):
        raise ValueError(faults[0])
    if faults:
        # Mostly messages of the program that wrote the file; flamegraph.pl ignores them too.
        notes.append(f"{len(faults):,} of {len(lines):,} lines are left out: {faults[0]}")
    return Profile(table, SvgMeta("", unit=unit), {Thread(""): groups[""]}, notes)


def _read_svg(data: bytes, table: StackTable) -> Profile:
    counts, meta = read_svg(_text(data), table)
    return Profile(table, meta, {Thread(""): counts})


def _read_flamegraph(data: bytes, table: StackTable) -> Profile:
    counts, name, title = read_flamegraph_svg(_text(data), table)
    groups, unit = integer_weights({"": counts}, name)
    notes = ["boxes too narrow for that picture are not in it, and count for their callers"]
    return Profile(table, SvgMeta(title, unit=unit), {Thread(""): groups[""]}, notes)


def _read_speedscope(data: bytes, table: StackTable) -> Profile:
    groups, unit, notes = read_speedscope(_text(data), table)
    if len(groups) == 1:
        # The name of a single profile becomes the title.
        ((title, counts),) = groups.items()
        return Profile(table, SvgMeta(title, unit=unit), {Thread(""): counts}, notes)
    folds = {Thread(name): counts for name, counts in groups.items()}
    return Profile(table, SvgMeta("", unit=unit), folds, notes)


def _read_firefox(data: bytes, table: StackTable, name: str) -> Profile:
    beside = [Path(name).with_suffix(".syms.json"), Path(f"{name}.syms.json")]
    names = ""
    if names_path := next((path for path in beside if path.is_file()), None):
        with names_path.open("rb") as file:
            names = _text(metered(b"", file, compressed=False).read())
    folds, unit, notes = read_firefox(_text(data), table, names)
    return Profile(table, SvgMeta("", unit=unit), folds, notes)


_READERS: dict[Format, Callable[[bytes, StackTable], Profile]] = {
    Format.FOLDED: _read_folded,
    Format.SVG: _read_svg,
    Format.FLAMEGRAPH: _read_flamegraph,
    Format.SPEEDSCOPE: _read_speedscope,
}
