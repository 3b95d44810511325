"""Keeps the last seconds of perf's raw stream, to save them as a perf.data afterwards."""

from __future__ import annotations

import os
import struct
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import cache
from itertools import chain
from pathlib import Path
from typing import BinaryIO

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.jit.injector import JIT_OBJECT_DIRECTORY
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, Record
from kvtop.collectors.perf.substitute_files import MAX_TOTAL_BYTES
from kvtop.collectors.perf.synthetic_records import (
    file_id,
    hide_perf_map,
    make_mmap2,
    map_into_own_process,
)
from kvtop.linux.output_files import OutputDirectory
from kvtop.symbols.perf_map import has_perf_map

_HEADER = struct.Struct("=8s8Q32s")
_SECTION = struct.Struct("=QQ")
_PIECE = 1024
_COPY_CHUNK_BYTES = 1 << 20
_MAX_BYTES = 48 << 20
"""Holds the 30 s that the screen shows of a hundred samples a second of the deepest stacks."""


class RawSampleBuffer:
    """Samples of the last ``seconds`` within ``max_bytes``, and everything needed to read them.

    Records that describe processes (attributes, names, mappings) are kept from the beginning. Once
    they take more than ``max_bytes`` / 4, those of ended processes are deleted. ``dropped`` counts
    samples that were deleted early for lack of room. Samples are held in pieces, equal ones once:
    the part of a thread's stack that belongs to its callers hardly changes.
    """

    def __init__(self, seconds: float = 60.0, max_bytes: int = _MAX_BYTES) -> None:
        self.seconds = seconds
        self.max_bytes = max_bytes
        self.dropped = 0
        self.attr: EventAttr | None = None
        """The first event as perf describes it; None if nothing was recorded."""
        self.find_copy: Callable[[MmapRecord], Path | None] = lambda mapped: None
        """Returns the path of a copy of a file that its own path does not lead to."""
        self._with_vdso = False
        """Whether the kernel's page of code is written too: perf annotate leaves its own copy."""
        self._samples: deque[tuple[float, tuple[bytes, ...]]] = deque()
        self._recent_pieces: dict[bytes, bytes] = {}
        self._sample_bytes = 0
        self._state: list[tuple[float, Record]] = []
        self._state_bytes = 0
        self._state_limit = max_bytes // 4

    @property
    def size(self) -> int:
        return self._sample_bytes + self._state_bytes

    @property
    def oldest(self) -> float | None:
        return self._samples[0][0] if self._samples else None

    def clear(self) -> None:
        self.attr = None
        self._samples.clear()
        self._recent_pieces.clear()
        self._state.clear()
        self._sample_bytes = self._state_bytes = 0

    def keep(self, record: Record, now: float) -> None:
        if record.type in (pipe.SAMPLE, pipe.LOST, pipe.LOST_SAMPLES):
            self._samples.append((now, self._in_pieces(record.data)))
            self._sample_bytes += len(record.data)
            while self._samples and self._samples[0][0] < now - self.seconds:
                self._drop_oldest_sample()
            while self._sample_bytes > self.max_bytes:
                self._drop_oldest_sample()
                self.dropped += 1
        elif record.type != pipe.FINISHED_ROUND:
            if record.type == pipe.HEADER_ATTR:
                self.attr = self.attr or pipe.read_attr(record.data)
            self._state.append((now, record))
            self._state_bytes += len(record.data)
            if self._state_bytes > self._state_limit:
                self._forget_ended_processes()

    def _in_pieces(self, data: bytes) -> tuple[bytes, ...]:
        """Cut a sample so that equal parts of stacks are equal pieces, which are kept once.

        Pieces are counted from the end, where the stack begins. The first has the other fields.
        """
        if len(self._recent_pieces) > 5000:
            self._recent_pieces.clear()
        first = len(data) % _PIECE + _PIECE
        pieces = [data[at : at + _PIECE] for at in range(first, len(data), _PIECE)]
        return data[:first], *map(self._recent_pieces.setdefault, pieces, pieces)

    def cut(self, wanted: Callable[[bytes], bool]) -> RawSampleBuffer:
        """Copy some of the samples into a new window, which another thread may write to a file.

        ``wanted`` gets at least the first KiB of each sample.
        """
        cut = RawSampleBuffer(self.seconds, self.max_bytes)
        cut.attr = self.attr
        cut._samples.extend(sample for sample in self._samples if wanted(sample[1][0]))
        cut._state = self._state.copy()
        cut.find_copy = self.find_copy
        cut._with_vdso = True
        return cut

    def write(self, directory: OutputDirectory, since: float) -> int:
        """Write what arrived from ``since`` on to a new perf.data; return the number of samples.

        ``perf script -i`` and ``perf report -i`` read it. Objects of compiled code, and programs
        that were replaced, are copied into perf.data.jit beside it. OSError if that
        cannot be written, ValueError if nothing was recorded.
        """
        if (attr := self.attr) is None:
            raise ValueError("perf has recorded nothing yet")
        samples = [pieces for arrived_at, pieces in self._samples if arrived_at >= since]
        copies: dict[Path, tuple[Path, bytes]] = {}
        state = [
            self._with_copied_file(record, directory, copies, attr) for _, record in self._state
        ]
        state = _without_untrusted_perf_maps(state, attr)
        with directory.new_file("perf.data") as file:
            write_perf_file(file, state, chain.from_iterable(samples))
        return len(samples)

    def _with_copied_file(
        self,
        record: Record,
        directory: OutputDirectory,
        copies: dict[Path, tuple[Path, bytes]],
        attr: EventAttr,
    ) -> Record:
        """Return the record; if only kvtop has the mapped file, copy that and name the copy."""
        mapped = pipe.read_mmap2(record.data) if record.type == pipe.MMAP2 else None
        if mapped is None:
            return record
        compiled = mapped.filename.startswith(JIT_OBJECT_DIRECTORY.encode())
        source = Path(os.fsdecode(mapped.filename)) if compiled else self.find_copy(mapped)
        is_vdso = mapped.filename == b"[vdso]"
        if source is None or (is_vdso and not self._with_vdso):
            return record
        if source not in copies:
            name = Path(os.fsdecode(mapped.filename).removesuffix(" (deleted)")).name
            copy_name = f"jitted-{len(copies)}.so" if compiled else f"{len(copies)}/{name}"
            try:
                copies[source] = _copy_object(source, directory, Path("perf.data.jit", copy_name))
            except FileNotFoundError:
                # Code that was compiled at run time is let go at the end of a run.
                return record
        copy, file = copies[source]
        mapped = mapped._replace(filename=os.fsencode(copy), file=file)
        mapped = mapped._replace(offset=0) if is_vdso else mapped
        data = make_mmap2(mapped, attr, attr.time_of(record))
        return pipe.as_record(data if compiled else data + map_into_own_process(data, attr))

    def _drop_oldest_sample(self) -> None:
        self._sample_bytes -= sum(map(len, self._samples.popleft()[1]))

    def _forget_ended_processes(self) -> None:
        oldest_sample_at = self.oldest
        ended: set[int] = set()
        for arrived_at, record in self._state:
            if oldest_sample_at is None or arrived_at >= oldest_sample_at:
                break
            if record.type == pipe.EXIT and pipe.is_process(record):
                ended.add(pipe.record_pid(record.data))
            elif record.type == pipe.FORK:
                ended.discard(pipe.record_pid(record.data))
        self._filter_state(lambda r: pipe.record_pid(r.data) not in ended)
        if self._state_bytes > self.max_bytes // 2:
            # Somebody maps files without end; what was mapped long ago is likely gone by now.
            middle = len(self._state) // 2
            old = {id(record) for _, record in self._state[:middle] if record.type == pipe.MMAP2}
            self._filter_state(lambda r: id(r) not in old)
        # Not at every record again, however little could be dropped.
        limit = min(2 * self._state_bytes, self.max_bytes // 2)
        self._state_limit = max(limit, self._state_bytes + self.max_bytes // 8)

    def _filter_state(self, wanted: Callable[[Record], bool]) -> None:
        self._state = [s for s in self._state if s[1].type >= pipe.FIRST_USER_TYPE or wanted(s[1])]
        self._state_bytes = sum(len(record.data) for _, record in self._state)


def _without_untrusted_perf_maps(records: list[Record], attr: EventAttr) -> list[Record]:
    """Keep perf from opening a perf map that the process did not write itself."""
    is_trusted = cache(has_perf_map)
    result = []
    for record in records:
        hidden = hide_perf_map(record, attr)
        if hidden is None or is_trusted(pipe.record_pid(record.data)):
            result.append(record)
        else:
            result.append(hidden)
    return result


def _copy_object(source: Path, directory: OutputDirectory, relative: Path) -> tuple[Path, bytes]:
    """Copy a file to a path below ``directory``; return the copy's absolute path and `file_id`."""
    with ExitStack() as stack:
        original = stack.enter_context(source.open("rb"))
        for name in relative.parent.parts:
            directory = stack.enter_context(directory.subdirectory(name))
        copy = stack.enter_context(directory.new_file(relative.name))
        # The target may still have the file open, and make it grow without end.
        bytes_left = min(os.fstat(original.fileno()).st_size, MAX_TOTAL_BYTES)
        while chunk := original.read(min(bytes_left, _COPY_CHUNK_BYTES)):
            bytes_left -= copy.write(chunk)
        return directory.path / relative.name, file_id(os.fstat(copy.fileno()))


def write_perf_file(file: BinaryIO, state: Iterable[Record], samples: Iterable[bytes]) -> None:
    """Write a perf.data (tools/perf/Documentation/perf.data-file-format.txt). It has these parts:

    header, ids of the samples of each event, events, data, places of the features, features

    The data is the ``state`` that describes processes, then the samples, whole or in pieces.
    perf report reads a saved pipe, too, but then leaves out what functions take with all that they
    call (``--children``).
    """
    attrs: list[tuple[bytes, bytes]] = []
    features: dict[int, bytes] = {}
    state_data: list[bytes] = []
    for record in state:
        data = record.data
        if record.type == pipe.HEADER_ATTR:
            size = int.from_bytes(data[12:16], "little")
            attrs.append((data[8 : 8 + size], data[8 + size :]))
        elif record.type == pipe.HEADER_FEATURE:
            features[int.from_bytes(data[8:16], "little")] = data[16:]
        elif record.type == pipe.TRACING_DATA:
            features[1] = data[int.from_bytes(data[6:8], "little") :]
        else:
            state_data.append(data)
    file.write(bytes(_HEADER.size))
    sections = [(file.tell(), file.write(ids)) for _, ids in attrs]
    attrs_at = file.tell()
    for (attr, _), section in zip(attrs, sections, strict=True):
        file.write(attr + _SECTION.pack(*section))
    data_at = file.tell()
    file.writelines(state_data)
    file.writelines(samples)
    data_end = file.tell()
    # The table of the features stands right behind the data, in order of their numbers.
    kinds = sorted(kind for kind in features if kind < 256)
    position = data_end + len(kinds) * _SECTION.size
    for kind in kinds:
        file.write(_SECTION.pack(position, len(features[kind])))
        position += len(features[kind])
    file.writelines(features[kind] for kind in kinds)
    bits = sum(1 << kind for kind in kinds).to_bytes(32, "little")
    attr_size = len(attrs[0][0]) + _SECTION.size if attrs else 0
    places = attrs_at, data_at - attrs_at, data_at, data_end - data_at
    file.seek(0)
    file.write(_HEADER.pack(pipe.MAGIC, _HEADER.size, attr_size, *places, 0, 0, bits))
