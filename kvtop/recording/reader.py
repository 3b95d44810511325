"""Reads a recording: yields the events that were written. A damaged file is read or refused.

The file is gzip members (pieces that can be unpacked one by one) with lines of JSON. `_Unpacker`
yields the lines, `_Reading` turns them into events, and `Recording` is what others use.
"""

from __future__ import annotations

import fcntl
from collections import deque
from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Any, BinaryIO

from kvtop.events import Batch, Event
from kvtop.profile.ring import SampleRing, WaitRing
from kvtop.profile.stacks import MAX_STACK_BYTES, StackTable
from kvtop.recording.aliases import aliases_for
from kvtop.recording.codec import DecodeError, Decoder, decode_int
from kvtop.recording.meta import MAGIC, VERSION, RecordingError, RecordingMeta
from kvtop.recording.samples import KINDS, SampleDecoder
from kvtop.recording.writer import END
from kvtop.state.run_state import RunState
from kvtop.util import budget
from kvtop.util.bounded import (
    DamagedGzip,
    LimitError,
    LineSplitter,
    TruncatedGzip,
    gunzip,
    load_json,
)
from kvtop.util.sanitize import safe_text

_ALL_SAMPLES = 1 << 62
_MAX_FIGURES = 1 << 20
"""Six days of two a second."""
_MAX_SECONDS_FROM_START = 1e8
_MAX_MEMBER = 64 << 20
_MAX_VALUES_PER_LINE = 4 << 20
"""Enough for a batch of a million samples."""


class Recording:
    """A file that was opened. Its events are read anew by each call of `events`."""

    def __init__(self, path: Path, meta: RecordingMeta, max_stack_bytes: int) -> None:
        self.path = path
        self.meta = meta
        self.table = StackTable(max_stack_bytes)
        """Has the stacks of the events that were read so far."""
        self.warning = ""
        """A sentence if the file ends in the middle; set once it was read to the end."""
        self.skipped = 0
        """Events of the last reading that this version of kvtop does not understand."""
        self._span: tuple[float, float] | None = None

    @classmethod
    def open(cls, path: Path | str, max_bytes: int = MAX_STACK_BYTES) -> Recording:
        path = Path(path)
        try:
            with path.open("rb") as file:
                first = next(_Unpacker(file).lines(), None)
                empty = first is None and not file.tell()
        except (OSError, LimitError) as error:
            raise _unreadable(path, error) from error
        if empty:
            raise RecordingError(f"{_name(path)} is empty.")
        _, meta = _head(path, first or b"")
        return cls(path, meta, max_bytes)

    def events(self) -> Iterator[Event]:
        """Every event in order of arrival. Once all are read, ``cut`` and ``skipped`` are known."""
        try:
            with self.path.open("rb") as file:
                unpacker = _Unpacker(file, earns_budget=True)
                lines = unpacker.lines()
                decoder, self.meta = _head(self.path, next(lines, b""))
                reading = _Reading(decoder, self.table, self.meta.run.started)
                yield from reading.events(lines)
                is_growing = not reading.ended and _is_locked(file)
        except (OSError, LimitError) as error:
            raise _unreadable(self.path, error) from error
        budget.credit_parsed()
        self.skipped = reading.skipped
        why = unpacker.cut or reading.cut or ("" if reading.ended else "it has no end")
        self._span = reading.span or (self.meta.run.started, self.meta.run.started)
        self.warning = f"The recording was cut off: {why}." if why else ""
        if is_growing:
            self.warning = "kvtop is still recording this file: what comes later is missing."

    def load_state(self) -> RunState:
        state = self.empty_state()
        for event in self.events():
            state.apply(event)
        return state

    def empty_state(self) -> RunState:
        state = RunState(self.meta.run, SampleRing(self.table, inf, _ALL_SAMPLES), _MAX_FIGURES)
        state.waits.ring = WaitRing(self.table, inf, _ALL_SAMPLES)
        state.runtime_samples = SampleRing(self.table, inf, _ALL_SAMPLES)
        state.markers.items = deque(maxlen=_MAX_FIGURES)
        state.logs.items = deque(maxlen=_MAX_FIGURES)
        return state

    @property
    def notes(self) -> list[str]:
        """What the last reading left out: sentences without their full stop."""
        notes = [self.warning.rstrip(".")] if self.warning else []
        if self.skipped:
            notes.append(f"{self.skipped:,} of its events are of another version and left out")
        return notes

    @property
    def span(self) -> tuple[float, float]:
        """Monotonic times of the first and the last event; reads the file where it was not yet."""
        if self._span is None:
            for _ in self.events():
                pass
        assert self._span is not None
        return self._span


class _Unpacker:
    """Yields the lines of a file; ``cut`` says afterwards why it ended early, if it did."""

    def __init__(self, file: BinaryIO, earns_budget: bool = False) -> None:
        self._file = file
        self._earns_budget = earns_budget
        self.cut = ""

    def lines(self) -> Iterator[bytes]:
        """Yield every complete line up to the first damaged member. Raises LimitError."""
        splitter = LineSplitter()
        for chunk in self._verified_chunks():
            yield from splitter.feed(chunk)
        if splitter.has_partial_line and not self.cut:
            self.cut = "it ends in the middle of a line"

    def _verified_chunks(self) -> Iterator[bytes]:
        """Yield the text of each gzip member, but only after its checksum has been verified."""
        member: list[bytes] = []
        member_size = 0
        try:
            for chunk in gunzip(self._read, budget.max_compression_ratio()):
                member.append(chunk.data)
                member_size += len(chunk.data)
                if member_size > _MAX_MEMBER:
                    raise DamagedGzip("kvtop never writes a member of this size")
                if chunk.ends_member:
                    yield from member
                    member, member_size = [], 0
        except TruncatedGzip:
            # This text has no checksum yet, but it contains every line that was flushed.
            self.cut = "it ends in the middle"
            yield from member
        except DamagedGzip:
            self.cut = "it is damaged"

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        if self._earns_budget:
            budget.credit_read(len(data), compressed=True)
        return data


class _Reading:
    """Turns the lines of one file into events."""

    def __init__(self, decoder: Decoder, table: StackTable, started: float) -> None:
        self._decoder = decoder
        self._samples = SampleDecoder(table)
        self._started = started
        self.span: tuple[float, float] | None = None
        self.skipped = 0
        self.ended = False
        self.cut = ""

    def events(self, lines: Iterator[bytes]) -> Iterator[Event]:
        """The events; what an unknown line holds is skipped, after a broken one nothing is read."""
        for raw in lines:
            try:
                line = load_json(raw, _MAX_VALUES_PER_LINE)
            except LimitError:
                raise
            except ValueError:
                self.cut = "a line of it is damaged"
                return
            if not isinstance(line, list) or not line or not isinstance(line[0], str):
                self.skipped += 1
                continue
            try:
                event = self._event(line)
            except DecodeError:
                self.skipped += 1
                continue
            if event is not None:
                yield event

    def _event(self, line: list[Any]) -> Event | None:
        name = self._decoder.aliases.class_name(line[0])
        event: Event
        if name in KINDS:
            event = self._samples.batch([name, *line[1:]])
        elif self._samples.define(line):
            return None
        elif name == END:
            self.ended = True
            return None
        else:
            event = self._decoder.value(Event, line)
        if times := times_of(event):
            if max(abs(time - self._started) for time in times) > _MAX_SECONDS_FROM_START:
                raise DecodeError("this time is not of this run")
            first, last = self.span or times[:1] * 2
            self.span = min(first, times[0]), max(last, times[-1])
        return event


def times_of(event: Event) -> tuple[float, ...]:
    if isinstance(event, Batch):
        times = [sample.time for sample in event.samples]
        return (min(times), max(times)) if times else ()
    time = getattr(event, "time", None)
    if time is None:
        time = event.coverage.time  # type: ignore[union-attr]
    return (time,)


def _head(path: Path, line: bytes) -> tuple[Decoder, RecordingMeta]:
    name = _name(path)
    try:
        head = load_json(line)
        version = head[MAGIC]
        major, minor = map(decode_int, version)
    except (ValueError, TypeError, KeyError):
        raise RecordingError(f"{name} is not a recording of kvtop.") from None
    if major > VERSION[0]:
        raise RecordingError(
            f"{name} is of format {major}.{minor}, this kvtop reads {VERSION[0]}.x: "
            "open it with the newer kvtop that wrote it."
        )
    try:
        return Decoder(_schema(head), aliases_for(major)), RecordingMeta.from_header(head)
    except (DecodeError, KeyError) as error:
        raise RecordingError(f"the head of {name} is damaged: {error}.") from None


def _schema(head: dict[str, Any]) -> dict[str, list[str]]:
    schema = head["schema"]
    if not isinstance(schema, dict) or not all(
        isinstance(names, list) and all(isinstance(name, str) for name in names)
        for names in schema.values()
    ):
        raise DecodeError("its schema is none")
    return schema


def _is_locked(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        pass  # Not every file system has locks.
    return False


def _unreadable(path: Path, error: OSError | LimitError) -> RecordingError:
    if isinstance(error, LimitError):
        return RecordingError(f"cannot read {_name(path)}: {error}, unlike any real recording.")
    return RecordingError(f"cannot read {_name(path)}: {error.strerror or error}.")


def _name(path: Path) -> str:
    return safe_text(str(path))
