"""Keeps the most recent part of perf's raw stream, so that it can be saved as a perf.data."""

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
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, Record
from kvtop.collectors.perf.rewriter.obsolete_records import find_obsolete
from kvtop.collectors.perf.rewriter.substitute_files import MAX_TOTAL_BYTES
from kvtop.collectors.perf.rewriter.synthetic_records import (
    file_id,
    hide_perf_map,
    make_mmap2,
    map_into_own_process,
)
from kvtop.linux.output_files import OutputDirectory
from kvtop.symbols.perf_map import has_perf_map

_HEADER = struct.Struct("=8s8Q32s")
_SECTION = struct.Struct("=QQ")
_CHUNK_BYTES = 1024
_MAX_INTERNED_CHUNKS = 5000
_HEADER_TRACING_DATA = 1
_FEATURE_BITS = 256
_COPY_CHUNK_BYTES = 1 << 20
_MAX_BYTES = 48 << 20
"""The default buffer size. It is enough for the 30 s that the UI shows, at 100 samples per second
with 16 KiB stacks.
"""
_MAX_METADATA_RECORDS = 50_000
"""The number of metadata records above which the window is halved. Each takes about 250 bytes of
memory, although a FORK or EXIT record has only 48."""
_MIN_METADATA_GROWTH_BYTES = 128 << 10
"""Minimum growth of the metadata between two searches for obsolete records, since each search
visits every record."""


class RawSampleBuffer:
    """The samples of the last ``seconds``, up to ``max_bytes``, and the metadata to read them.

    Metadata records (event attributes, thread names, mappings) are kept from the start, for as long
    as a sample may need them. ``dropped`` counts the samples that were evicted early for lack of
    space.

    Samples are stored in deduplicated chunks, because the outer part of a thread's stack rarely
    changes.
    """

    def __init__(
        self,
        seconds: float = 60.0,
        max_bytes: int = _MAX_BYTES,
        find_copy: Callable[[MmapRecord], Path | None] = lambda mapped: None,
    ) -> None:
        """Create an empty buffer.

        ``find_copy`` returns the path of kvtop's copy of a mapped file that perf cannot open by
        name, or None.
        """
        self.seconds = seconds
        self.max_bytes = max_bytes
        self.dropped = 0
        self.attr: EventAttr | None = None
        """The attributes of the first perf event, or None if nothing was recorded."""
        self._is_disabled = False
        self._find_copy = find_copy
        self._is_temporary = False
        """Whether the written perf.data is only for kvtop's own use. If so, it refers directly to
        the files that kvtop holds open, instead of to copies. The vDSO is still copied, because
        perf annotate would otherwise leave its own copy in /tmp.
        """
        self._samples: deque[tuple[float, tuple[bytes, ...]]] = deque()
        self._recent_chunks: dict[bytes, bytes] = {}
        self._sample_bytes = 0
        self._metadata: list[tuple[float, Record]] = []
        self._metadata_bytes = 0
        self._metadata_limit = self._next_metadata_limit()

    @property
    def size(self) -> int:
        """The bytes of all records, before deduplication."""
        return self._sample_bytes + self._metadata_bytes

    @property
    def oldest(self) -> float | None:
        """The arrival time of the oldest sample, or None if there is none."""
        return self._samples[0][0] if self._samples else None

    def clear(self) -> None:
        """Drop all records, because a new stream begins."""
        self.attr = None
        self._samples.clear()
        self._recent_chunks.clear()
        self._metadata.clear()
        self._sample_bytes = self._metadata_bytes = 0
        self._metadata_limit = self._next_metadata_limit()

    def disable(self) -> None:
        """Drop all records and keep no more, for a run that never saves or annotates them."""
        self._is_disabled = True
        self.clear()

    def keep(self, record: Record, now: float) -> None:
        """Add a record that arrived at ``now``, and evict what is too old or does not fit."""
        if self._is_disabled:
            return
        if record.type in (pipe.SAMPLE, pipe.LOST, pipe.LOST_SAMPLES):
            self._samples.append((now, self._split_and_intern(record.data)))
            self._sample_bytes += len(record.data)
            while self._samples and self._samples[0][0] < now - self.seconds:
                self._drop_oldest_sample()
            while self._sample_bytes > self.max_bytes:
                self._drop_oldest_sample()
                self.dropped += 1
        elif record.type != pipe.FINISHED_ROUND:
            if record.type == pipe.HEADER_ATTR:
                self.attr = self.attr or pipe.read_attr(record.data)
            self._metadata.append((now, record))
            self._metadata_bytes += len(record.data)
            if self._metadata_bytes > self._metadata_limit:
                self._forget_obsolete_metadata(now)

    def _split_and_intern(self, data: bytes) -> tuple[bytes, ...]:
        """Split a sample into chunks, and reuse recent chunks that have the same bytes.

        Chunks are aligned to the end of the record, which is the base of the stack, so that equal
        callers give equal chunks. The first chunk also holds the sample's other fields, and is
        never shared.
        """
        if len(self._recent_chunks) > _MAX_INTERNED_CHUNKS:
            self._recent_chunks.clear()
        first = len(data) % _CHUNK_BYTES + _CHUNK_BYTES
        chunks = [
            data[start : start + _CHUNK_BYTES] for start in range(first, len(data), _CHUNK_BYTES)
        ]
        return data[:first], *map(self._recent_chunks.setdefault, chunks, chunks, strict=False)

    def cut(self, wanted: Callable[[bytes], bool]) -> RawSampleBuffer:
        """Copy the wanted samples into a new buffer, which another thread can write to a file.

        ``wanted`` is called with at least the first KiB of each sample.
        """
        cut = RawSampleBuffer(self.seconds, self.max_bytes, self._find_copy)
        cut.attr = self.attr
        cut._samples.extend(sample for sample in self._samples if wanted(sample[1][0]))
        cut._metadata = self._metadata.copy()
        cut._is_temporary = True
        return cut

    def records(self, since: float) -> tuple[list[Record], list[bytes]]:
        """Return the metadata, and the chunks of the samples that arrived at or after ``since``."""
        samples = (chunks for arrived_at, chunks in self._samples if arrived_at >= since)
        return [record for _, record in self._metadata], list(chain.from_iterable(samples))

    def write(self, directory: OutputDirectory, since: float) -> int:
        """Write the samples that arrived at or after ``since`` to perf.data; return how many.

        ``perf script -i`` and ``perf report -i`` can read the file. Replaced binaries are copied
        into perf.data.jit next to it. Raises OSError if writing fails, and ValueError if nothing
        was recorded.
        """
        if (attr := self.attr) is None:
            raise ValueError("perf has recorded nothing yet")
        samples = [chunks for arrived_at, chunks in self._samples if arrived_at >= since]
        copies: dict[Path, tuple[Path, bytes]] = {}
        metadata = [
            self._with_copied_file(record, directory, copies, attr) for _, record in self._metadata
        ]
        metadata = _without_untrusted_perf_maps(metadata, attr)
        with directory.new_file("perf.data") as file:
            write_perf_file(file, metadata, chain.from_iterable(samples))
        return len(samples)

    def _with_copied_file(
        self,
        record: Record,
        directory: OutputDirectory,
        copies: dict[Path, tuple[Path, bytes]],
        attr: EventAttr,
    ) -> Record:
        mapped = pipe.read_mmap2(record.data) if record.type == pipe.MMAP2 else None
        if mapped is None:
            return record
        source = self._find_copy(mapped)
        is_vdso = mapped.filename == b"[vdso]"
        if source is None or (is_vdso and not self._is_temporary):
            return record
        if self._is_temporary and not is_vdso:
            copies[source] = source, mapped.file
        elif source not in copies:
            name = Path(os.fsdecode(mapped.filename).removesuffix(" (deleted)")).name
            copy_name = f"{len(copies)}/{name}"
            try:
                copies[source] = _copy_object(source, directory, Path("perf.data.jit", copy_name))
            except FileNotFoundError:
                # kvtop's files are closed at the end of a run.
                return record
        copy, file = copies[source]
        mapped = mapped._replace(filename=os.fsencode(copy), file=file, generation=0)
        mapped = mapped._replace(offset=0) if is_vdso else mapped
        data = make_mmap2(mapped, attr, attr.time_of(record))
        return pipe.as_record(data + map_into_own_process(data, attr))

    def _drop_oldest_sample(self) -> None:
        self._sample_bytes -= sum(map(len, self._samples.popleft()[1]))

    def _forget_obsolete_metadata(self, now: float) -> None:
        oldest = self.oldest
        self._forget_metadata_before(now - self.seconds if oldest is None else oldest)
        if len(self._metadata) > _MAX_METADATA_RECORDS:
            # In a fork storm, only a shorter window makes more records obsolete.
            needed_from, _ = self._metadata[len(self._metadata) // 2]
            while self._samples and self._samples[0][0] < needed_from:
                self._drop_oldest_sample()
                self.dropped += 1
            self._forget_metadata_before(needed_from)
        if self._metadata_bytes > self.max_bytes // 2:
            # This happens if a process keeps mapping files, or if each thread starts the next one.
            # The oldest mappings and threads are probably gone by now.
            older_half = (record for _, record in self._metadata[: len(self._metadata) // 2])
            types = pipe.MMAP2, pipe.FORK, pipe.EXIT
            self._forget_metadata(record for record in older_half if record.type in types)
        self._metadata_limit = self._next_metadata_limit()

    def _forget_metadata_before(self, needed_from: float) -> None:
        """Forget the records that only samples from before ``needed_from`` would need."""
        old = [record for arrived_at, record in self._metadata if arrived_at < needed_from]
        recent = [record for arrived_at, record in self._metadata if arrived_at >= needed_from]
        self._forget_metadata(find_obsolete(old, recent))

    def _next_metadata_limit(self) -> int:
        growth = max(self._metadata_bytes, _MIN_METADATA_GROWTH_BYTES)
        return self._metadata_bytes + min(growth, self.max_bytes // 8)

    def _forget_metadata(self, records: Iterable[Record]) -> None:
        forgotten = set(map(id, records))
        self._metadata = [entry for entry in self._metadata if id(entry[1]) not in forgotten]
        self._metadata_bytes = sum(len(record.data) for _, record in self._metadata)


def _without_untrusted_perf_maps(records: list[Record], attr: EventAttr) -> list[Record]:
    """Rename mappings so that perf opens only perf maps owned by root or the process's user."""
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


def write_perf_file(file: BinaryIO, metadata: Iterable[Record], samples: Iterable[bytes]) -> None:
    """Write a perf.data file (tools/perf/Documentation/perf.data-file-format.txt).

    Its layout is:

        header, sample IDs of each event, event attributes, data, feature table, features

    The data section has the metadata records of ``metadata``, followed by the samples, which may be
    split into chunks. perf report can also read a saved pipe, but then it omits the inclusive times
    (``--children``).
    """
    attrs: list[tuple[bytes, bytes]] = []
    features: dict[int, bytes] = {}
    metadata_bytes: list[bytes] = []
    for record in metadata:
        data = record.data
        if record.type == pipe.HEADER_ATTR:
            size = int.from_bytes(data[12:16], "little")
            attrs.append((data[8 : 8 + size], data[8 + size :]))
        elif record.type == pipe.HEADER_FEATURE:
            features[int.from_bytes(data[8:16], "little")] = data[16:]
        elif record.type == pipe.TRACING_DATA:
            features[_HEADER_TRACING_DATA] = data[int.from_bytes(data[6:8], "little") :]
        else:
            metadata_bytes.append(data)
    file.write(bytes(_HEADER.size))
    sections = [(file.tell(), file.write(ids)) for _, ids in attrs]
    attrs_offset = file.tell()
    for (attr, _), section in zip(attrs, sections, strict=True):
        file.write(attr + _SECTION.pack(*section))
    data_offset = file.tell()
    file.writelines(metadata_bytes)
    file.writelines(samples)
    data_end = file.tell()
    # The feature table directly follows the data, ordered by feature number.
    kinds = sorted(kind for kind in features if kind < _FEATURE_BITS)
    position = data_end + len(kinds) * _SECTION.size
    for kind in kinds:
        file.write(_SECTION.pack(position, len(features[kind])))
        position += len(features[kind])
    file.writelines(features[kind] for kind in kinds)
    bits = sum(1 << kind for kind in kinds).to_bytes(_FEATURE_BITS // 8, "little")
    attr_size = len(attrs[0][0]) + _SECTION.size if attrs else 0
    section_bounds = attrs_offset, data_offset - attrs_offset, data_offset, data_end - data_offset
    file.seek(0)
    file.write(_HEADER.pack(pipe.MAGIC, _HEADER.size, attr_size, *section_bounds, 0, 0, bits))
