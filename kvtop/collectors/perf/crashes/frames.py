"""Unwinds and names the stack of a crash, with a ``perf script`` of its own.

The running perf script cannot do that. It may unwind by frame pointers, which the C library does
not keep, so it would lose the very function that called abort(3). The new perf script gets a
made-up stream that has only the process's mappings and one sample.
"""

from __future__ import annotations

import asyncio
import os
import re
import struct
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, closing, suppress

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.crashes.fatal_signals import FatalSignal
from kvtop.collectors.perf.crashes.files import CrashFiles
from kvtop.collectors.perf.live_script import start_live_script
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord
from kvtop.collectors.perf.rewriter.substitute_files import HELD_FILES, SubstituteFiles
from kvtop.collectors.perf.rewriter.synthetic_records import (
    make_mmap2,
    make_sample,
    with_tagged_paths,
)
from kvtop.collectors.perf.script.frames import FrameParser, PrintedStack
from kvtop.collectors.perf.script.source_frames import SourceFrames
from kvtop.collectors.perf.stream import open_pipe
from kvtop.linux import gateway
from kvtop.linux.open_broker import without_tag
from kvtop.linux.stack_sampler import ALL_REGISTERS, STACK_BYTES, register_index
from kvtop.linux.subprocesses import read_to_end, write_all
from kvtop.model.events import SIGNAL_HANDLER, CrashFrame
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from kvtop.symbols.elf import ElfFile, Segment, open_object, read_object
from kvtop.symbols.machine_code import IS_X86
from kvtop.symbols.mappings import CodeMapping, ReportedMappings
from kvtop.symbols.objects import ObjectSymbols

_MAX_DEPTH = 128
_MAX_FILES = 256
_SECONDS_FOR_PERF, _SECONDS_FOR_LINES = 20.0, 10.0
"""Timeouts for perf script and for resolving source lines. Each usually takes under a second."""
_SCRIPT_OPTIONS = "--no-inline", "--max-stack", str(_MAX_DEPTH), "-F", "ip,sym,dso"

_FIELDS = pipe.IP | pipe.TID | pipe.TIME | pipe.CALLCHAIN | pipe.REGS_USER | pipe.STACK_USER
_SOFTWARE_EVENT = 1
_ATTR = EventAttr(_SOFTWARE_EVENT, 0, _FIELDS, False, False, STACK_BYTES, ALL_REGISTERS)
_ATTR_LAYOUT = struct.Struct("=II8xQQ48xQI4x")
"""The layout of struct perf_event_attr: type, size, period, sample_type, and the user registers and
stack size."""
_ATTR_RECORD_BYTES = 256
_USER_MODE = _ABI_64 = 2
_PAGE_MASK = 0xFFF

_FRAME_LINE = re.compile(r"\t *([0-9a-f]+) (.*) \((/.*|\[\w+\])\)")
_SIGRETURN_SYMBOLS = "__restore_rt", "__kernel_rt_sigreturn"
_SIGRETURN_CODE = b"\x48\xc7\xc0\x0f\0\0\0\x0f\x05"
"""The code of the sigreturn trampoline, ``mov $15, %rax; syscall``. A stripped glibc has no symbol
for it."""


async def crash_frames(
    fatal: FatalSignal,
    mappings: Sequence[MmapRecord],
    substitutes: SubstituteFiles,
    held: CrashFiles,
    perf_version: str,
) -> tuple[CrashFrame, ...]:
    """Return the stack at a signal, outermost first. Raises OSError and TimeoutError."""
    if not fatal.registers:
        return ()
    # Files are read with the permissions of the process that mapped them. A fork may be gone before
    # its own permissions are known, but it has often mapped nothing itself.
    pid = mappings[-1].pid
    with ExitStack() as resources:
        names = dict(substitutes.names)
        reported = ReportedMappings()
        records = await asyncio.to_thread(
            _mapping_records, pid, mappings, substitutes, held, names, reported
        )
        symbols = ObjectSymbols(
            was_replaced=substitutes.was_replaced,
            mappings=reported,
            trusts_perf=lambda: substitutes.trusts_perf,
        )
        symbols.set_perf_version(perf_version)
        text = await _printed_stack(b"".join(records), _sample(fatal, mappings), substitutes)
        lines = [line for line in reversed(text.split("\n")) if line.startswith("\t")]
        lines = await asyncio.to_thread(_with_signal_handlers, symbols, pid, lines[-_MAX_DEPTH:])

        table, sources = StackTable(), resources.enter_context(closing(SourceFrames()))
        parser = FrameParser(table, names, _MAX_DEPTH, symbols, sources)
        await parser.prefetch([PrintedStack(pid, lines)])
        stack = table.stack_id(parser.parse(lines, pid))
        await asyncio.to_thread(sources.wait, _SECONDS_FOR_LINES)
        for late in sources.late_frames():
            table.fill_in(late.frames)
        return tuple(map(_crash_frame, table.resolved(stack)))


async def _printed_stack(mappings: bytes, sample: bytes, substitutes: SubstituteFiles) -> str:
    """Return what perf script prints for a sample, given the MMAP2 records of its process."""
    async with AsyncExitStack() as stack, asyncio.timeout(_SECONDS_FOR_PERF):
        (source, script_in), (script_out, sink) = open_pipe(stack), open_pipe(stack)
        with source, sink:
            _, broker = await start_live_script(
                stack, _SCRIPT_OPTIONS, substitutes, source.fileno(), sink.fileno()
            )
        if broker is not None:
            mappings = with_tagged_paths(mappings, _ATTR, broker.tagged)
        with script_in:
            os.set_blocking(script_in.fileno(), False)
            await write_all(script_in.fileno(), _stream_header() + mappings + sample)
        return os.fsdecode(await read_to_end(script_out.fileno()))


def _crash_frame(frame: Frame) -> CrashFrame:
    has_symbol = frame.kind is not FrameKind.UNKNOWN
    return CrashFrame(frame.symbol, frame.object, frame.file, frame.line, has_symbol)


def _stream_header() -> bytes:
    attr = _ATTR_LAYOUT.pack(_ATTR.type, _ATTR_LAYOUT.size, 1, _FIELDS, ALL_REGISTERS, STACK_BYTES)
    # Event IDs follow. perf 6.3 expects them after its own, larger struct, so leave room for that.
    return pipe.PIPE_HEADER + _record(pipe.HEADER_ATTR, 0, attr.ljust(_ATTR_RECORD_BYTES, b"\0"))


def _record(kind: int, misc: int, body: bytes) -> bytes:
    return pipe.HEAD.pack(kind, misc, pipe.HEAD.size + len(body)) + body


def _mapping_records(
    pid: int,
    mappings: Sequence[MmapRecord],
    substitutes: SubstituteFiles,
    held: CrashFiles,
    names: dict[str, str],
    reported: ReportedMappings,
) -> list[bytes]:
    """Return MMAP2 records for the code in ``mappings``, and for the data needed to unwind it.

    The records have kvtop's PID, because the crashed process is gone. A file that cannot be read by
    path is read through ``held``, and ``names`` then maps the substitute path to the original. Each
    code mapping is added to ``reported`` under the path that perf will print.
    """
    is_in_container = not gateway.context_of(pid).shares_root
    records = []
    for code in mappings[:_MAX_FILES]:
        path = os.fsdecode(code.filename)
        # For a container, perf would take the host's file of that name.
        is_usable = path.startswith(HELD_FILES) or not (
            is_in_container or held.is_of_container(code)
        )
        is_usable = is_usable and not substitutes.was_replaced(path)
        # The real path comes first, because separate debug files are found next to it.
        elf = read_object(code.pid, path, lambda elf: elf) if is_usable else None
        if elf is None and (held_path := held.path(code)):
            names[held_path], path = path, held_path
            elf = read_object(code.pid, path, lambda elf: elf)
        elif not is_usable:
            continue
        reported.add(path, CodeMapping(pid, code.address, code.length, code.offset))
        own = code._replace(pid=os.getpid(), tid=os.getpid(), filename=os.fsencode(path))
        data = [] if elf is None else _data_mappings(own, elf)
        records += [make_mmap2(mapped, _ATTR, 0) for mapped in (*data, own)]
    return records


def _data_mappings(code: MmapRecord, elf: ElfFile) -> list[MmapRecord]:

    def pages_of(segment: Segment, bias: int) -> MmapRecord:
        padding = segment.address & _PAGE_MASK
        address, offset = bias + segment.address - padding, segment.offset - padding
        return code._replace(address=address, length=padding + segment.size, offset=offset)

    for segment in elf.code_segments:
        if segment.offset & ~_PAGE_MASK == code.offset:
            bias = code.address - (segment.address & ~_PAGE_MASK)
            return list(filter(_is_valid, (pages_of(s, bias) for s in elf.data_segments)))
    return []


def _is_valid(mapped: MmapRecord) -> bool:
    return all(0 <= number < 1 << 63 for number in (mapped.address, mapped.length, mapped.offset))


def _sample(fatal: FatalSignal, mappings: Sequence[MmapRecord]) -> bytes:
    registers, stack, pid = list(fatal.registers), fatal.stack, os.getpid()
    counter, pointer = register_index("program_counter"), register_index("stack_pointer")
    if IS_X86 and registers[counter] <= _PAGE_MASK:
        # After a call through a null pointer, begin at that call. No table describes address 0.
        caller = int.from_bytes(stack[:8], "little")
        if any(0 < caller - code.address <= code.length for code in mappings):
            registers[counter], registers[pointer] = caller - 1, registers[pointer] + 8
            stack = stack[8:]
    stack = stack[: len(stack) & ~7]
    if not stack:
        only_leaf = make_sample(_ATTR, pid, pid, 1, [registers[counter]])
        assert only_leaf is not None
        return only_leaf.data
    empty_chain = 0
    start = struct.pack("=QIIQQQ", registers[counter], pid, pid, 1, empty_chain, _ABI_64)
    size = struct.pack("=Q", len(stack))
    body = start + struct.pack(f"={len(registers)}Q", *registers) + size + stack + size
    return _record(pipe.SAMPLE, _USER_MODE, body)


def _with_signal_handlers(symbols: ObjectSymbols, pid: int, lines: list[str]) -> list[str]:
    handler = f"\t{0:16x} {SIGNAL_HANDLER} ([unknown])"
    return [handler if _is_sigreturn(symbols, pid, line) else line for line in lines]


def _is_sigreturn(symbols: ObjectSymbols, pid: int, line: str) -> bool:
    if (parts := _FRAME_LINE.fullmatch(line)) is None:
        return False
    address, symbol, path = int(parts[1], 16), parts[2], without_tag(parts[3])
    if symbol in _SIGRETURN_SYMBOLS:
        return True
    if not path.startswith("/"):
        return False
    offset = symbols.code_at(pid, path, address).address
    with suppress(OSError, OverflowError):
        descriptor = open_object(pid, path)
        try:  # perf may print the address before the return address.
            return _SIGRETURN_CODE in os.pread(descriptor, len(_SIGRETURN_CODE) + 1, offset)
        finally:
            os.close(descriptor)
    return False
