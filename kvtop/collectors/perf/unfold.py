"""Writes perf.unfold: the text that ``perf script`` prints for the samples of a saved perf.data.

perf gets those samples as a stream, so that it opens the targets' files as the live script does.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, suppress
from functools import cache, lru_cache
from typing import BinaryIO

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.errors import explain
from kvtop.collectors.perf.live_script import start_live_script
from kvtop.collectors.perf.rewriter.raw_buffer import RawSampleBuffer
from kvtop.collectors.perf.rewriter.substitute_files import SubstituteFiles
from kvtop.collectors.perf.rewriter.synthetic_records import is_anonymous_code, with_tagged_paths
from kvtop.collectors.perf.script.frames import REGULAR_LINE, FrameParser
from kvtop.collectors.perf.script.parser import IDS_AND_TIME, SCRIPT_OPTIONS
from kvtop.collectors.perf.stream import open_pipe
from kvtop.linux.memfd import memfd_create
from kvtop.linux.open_broker import OpenBroker, without_tag
from kvtop.linux.output_files import OutputDirectory
from kvtop.linux.subprocesses import write_all
from kvtop.linux.tools import perf_version
from kvtop.model.profile.stacks import StackTable
from kvtop.symbols.aliases import without_alias
from kvtop.symbols.perf_map import has_perf_map

_OBJECT_OF_FRAME = re.compile(rb"(?<= \()/.*(?=\)$)")
_MAX_CACHED_LINES = 50_000


async def write_script_text(
    window: RawSampleBuffer, since: float, files: SubstituteFiles, directory: OutputDirectory
) -> None:
    """Save the samples that arrived at or after ``since`` as perf.unfold. Raises OSError."""
    metadata, samples = window.records(since)
    async with AsyncExitStack() as stack:
        source, script_in = open_pipe(stack)
        printed = stack.enter_context(os.fdopen(memfd_create("kvtop-unfold"), "rb"))
        with source:
            script, broker = await start_live_script(
                stack, SCRIPT_OPTIONS, files, source.fileno(), printed.fileno()
            )
        assert window.attr is not None
        records = _for_script(metadata, window.attr, files, broker)
        with script_in, suppress(BrokenPipeError):  # perf's own message says more.
            os.set_blocking(script_in.fileno(), False)
            await write_all(script_in.fileno(), b"".join((pipe.PIPE_HEADER, *records, *samples)))
        if await script.wait():
            raise OSError(explain(script.stderr).message)
        printed.seek(0)
        lines = printed if files.trusts_perf else _with_own_names(printed, files)
        with directory.new_file("perf.unfold") as file:
            await asyncio.to_thread(_copy_with_original_paths, lines, file, files.names)


def _for_script(
    metadata: Iterable[pipe.Record],
    attr: pipe.EventAttr,
    files: SubstituteFiles,
    broker: OpenBroker | None,
) -> Iterable[bytes]:
    """Yield the records with the paths under which perf script may read the mapped files."""
    is_trusted = cache(has_perf_map)
    for record in metadata:
        if record.type != pipe.MMAP2:
            yield record.data
        elif is_anonymous_code(record) and is_trusted(pipe.record_pid(record.data)):
            yield record.data  # perf names this code from the process's perf map.
        else:
            data = files.substitute(record, attr, is_resent=True).data
            yield data if broker is None else with_tagged_paths(data, attr, broker.tagged)


def _with_own_names(printed: Iterable[bytes], files: SubstituteFiles) -> Iterator[bytes]:
    """Yield perf's lines, with the names that the targets can read themselves. This blocks."""
    frames = FrameParser(StackTable(), None, _MAX_CACHED_LINES, files.new_symbols(), None)
    frames.set_perf_version(perf_version())
    with_own_name = lru_cache(_MAX_CACHED_LINES)(frames.with_own_name)
    pid = 0
    for line in map(os.fsdecode, printed):
        if REGULAR_LINE.match(line):
            yield os.fsencode(with_own_name(line.removesuffix("\n"), pid) + "\n")
        else:
            pid = int(ids[1]) if (ids := IDS_AND_TIME.search(line)) else pid
            yield os.fsencode(line)


def _copy_with_original_paths(
    printed: Iterable[bytes], file: BinaryIO, names: Mapping[str, str]
) -> None:
    @cache
    def original(printed_path: bytes) -> bytes:
        path = without_tag(os.fsdecode(printed_path))
        return os.fsencode(names.get(path) or without_alias(path))

    file.writelines(_OBJECT_OF_FRAME.sub(lambda path: original(path[0]), line) for line in printed)
