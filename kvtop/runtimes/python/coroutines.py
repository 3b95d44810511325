"""Reads the stacks of suspended coroutines from the memory of a Python process.

The thread of an event loop only shows ``select``, so these stacks tell what its tasks wait for. A
suspended coroutine has the object that it awaits on top of its value stack, which makes a task a
chain such as ``checkout > Lock.acquire``. Coroutines are found by scanning the heap for pointers to
their type. That needs none of asyncio's data structures, and so also works with uvloop and trio.

The program keeps running, and reuses the memory of a finished coroutine at once. To get a
consistent snapshot, all coroutines are copied twice, and only those suspended at the same point in
both copies are kept.
"""

from __future__ import annotations

import re
import struct
import time
from collections.abc import Container, Iterator
from contextlib import suppress
from itertools import chain, islice
from math import inf

from msgspec import Struct

from kvtop.linux.pagemap import PageMap, ResidentMemory
from kvtop.linux.procfs import Memory, proc_bytes, read_mappings
from kvtop.model.profile.frames import TRUNCATED_FRAME, Frame, managed_frame
from kvtop.runtimes.interface import InconsistentReadError, LoadedProgram, UnsupportedRuntimeError
from kvtop.runtimes.python.code_objects import CodeObjects
from kvtop.runtimes.python.executor_jobs import job_frame
from kvtop.runtimes.python.interpreter import Interpreter, find_interpreter
from kvtop.runtimes.python.objects import Objects
from kvtop.runtimes.python.stack_reader import POINTER_TAG_BITS
from kvtop.util.scheduler import rest_after

_MAX_CPU_SHARE_OF_HEAP_SCANS = 0.003
_MAX_COROUTINES = 3000
_MAX_DEPTH = 64
_BLOCK_BYTES = 64 << 10
_MAX_GAP_BYTES = 4096
"""Coroutines at most this far apart in memory are copied with one system call."""
_MAX_ATTEMPTS = 5
_MAX_SECONDS_HELD_UP = 0.001
_COPIED_BYTES = 1024
"""Bytes copied from each coroutine. This includes its value stack, unless it has over 100
variables."""
_MAX_BLOCKS = 1 << 15  # 2 GB
_MAX_MAPPING_BYTES = 16 << 30  # Larger mappings are reserved address space, not heap.
MAX_LINE_TABLE_BYTES_PER_READ = 4 << 20
"""Maximum number of line table bytes that one `waiting_stacks` call decodes (about 0.4 s of work).
Decoded lines are cached, so the next call continues where this one stopped.
"""

_MAX_CPU_SECONDS_PER_READ = 2.0
"""CPU time limit for reading all coroutines once. The read blocks kvtop, and a hostile process
could forge a long await chain for every coroutine."""

_WORD_BYTES = 8

# Byte offsets that all supported versions share, except for their free-threaded builds.
_REFERENCE_COUNT_BYTES = 4
_OBJECT_TYPE = 8
_TYPE_NAME = 24
_TYPE_BASIC_SIZE = 32
_CELL_CONTENT = 16
_WRAPPED_COROUTINE = 16
_STATE_BEFORE_FRAME = 5
_MAX_TYPE_NAME_BYTES = 24
# Members of _PyInterpreterFrame, as indices of words. The value stack follows its header.
_FRAME_HEADER = struct.Struct("9Q")
_FRAME_INSTRUCTION, _FRAME_STACK_TOP = 7, 8

_WRAPPER_TYPES = b"coroutine_wrapper", b"async_generator_asend", b"async_generator_athrow"
_TYPES_WITH_FRAME = b"coroutine", b"generator", b"async_generator"

_REDIS_CALLS = "Redis.execute_command", "RedisCluster.execute_command"
_BLOCKING_REDIS_COMMAND = re.compile(rb"(B[LRZ]M?(POP(LPUSH|MIN|MAX)?|MOVE)|XREAD(GROUP)?)\0")
_MAX_REDIS_COMMAND_BYTES = 16


class _CoroutineLayout(Struct, frozen=True):
    """The coroutine layout of one CPython version. Sources: pycore_frame.h and genobject.h."""

    frame_offset: int = 72
    suspended_states: tuple[int, ...] = (0xFF,)
    has_stack_pointer: bool = False
    """Whether the top of the value stack is stored as a pointer, instead of an index."""
    awaited_depth: int = 1
    """The position of the awaited object on the value stack; 1 is the top."""


_LAYOUTS = {
    (3, 11): _CoroutineLayout(frame_offset=80),
    (3, 12): _CoroutineLayout(),
    (3, 13): _CoroutineLayout(),
    (3, 14): _CoroutineLayout(has_stack_pointer=True),
    (3, 15): _CoroutineLayout(suspended_states=(2, 3), has_stack_pointer=True, awaited_depth=2),
}


class _Position(Struct, frozen=True):
    """Where a coroutine is suspended. A changed position shows that the coroutine has run."""

    code: int
    instruction: int
    awaited: int
    """The address of the awaited object, which can be of any type."""


class _Suspension(Struct, frozen=True):
    frames: tuple[Frame, ...]
    awaited: int
    """The address of the awaited coroutine or generator, or 0 for anything else."""
    position: _Position


class CoroutineReader:
    """Reads the suspended coroutines of a Python process without stopping it."""

    def __init__(self, pid: int, interpreter: Interpreter) -> None:
        self.caveat = ""
        """A sentence that tells the user which coroutines were not read, or empty."""
        self._pid = pid
        self._interpreter = interpreter
        self._layout = _LAYOUTS[interpreter.version]
        self._frame_code_index = interpreter.layout.frame_code // _WORD_BYTES
        self._variables_offset = interpreter.layout.frame_variables
        self._string_data = interpreter.layout.string_ascii_data
        self._code_objects = CodeObjects(interpreter)
        self._type_pointer = interpreter.coroutine_type.to_bytes(_WORD_BYTES, "little")
        self._search_key = self._type_pointer.rstrip(b"\0")
        """The bytes to scan the heap for: the coroutine type's address without its trailing zeros.
        Memory is full of zeros, which would slow the search."""
        self._blocks: list[int] = []
        """The heap blocks in which the last scan found coroutines. The allocator puts new ones
        there too."""
        self._scan_due_at = 0.0
        self._frames: dict[tuple[int, int], Frame] = {}
        """Frames by (code object, instruction), cached for one call of `waiting_stacks`."""
        self._line_table_limit = 0

    @classmethod
    def for_process(cls, pid: int) -> CoroutineReader | None:
        """Return a reader for the process, or None unless it runs a supported CPython."""
        interpreter = None
        with suppress(OSError, UnsupportedRuntimeError), Memory(pid) as memory:
            interpreter = find_interpreter(LoadedProgram(memory, proc_bytes(f"{pid}/maps")))
        if interpreter is None or interpreter.version not in _LAYOUTS:
            return None
        is_free_threaded = interpreter.layout.object_type != _OBJECT_TYPE
        # The process publishes this offset itself, so it cannot be trusted.
        has_code_in_header = interpreter.layout.frame_code < _FRAME_HEADER.size
        if is_free_threaded or not has_code_in_header or not interpreter.coroutine_type:
            return None
        return cls(pid, interpreter)

    def waiting_stacks(self, memory: Memory) -> list[tuple[Frame, ...]]:
        """Return the chain of coroutines of each suspended task, root first. Raises OSError."""
        with PageMap.of_process(self._pid) as pagemap:
            heap = ResidentMemory(memory, pagemap)
            if time.monotonic() >= self._scan_due_at:
                self._scan_heap(heap, pagemap)
            candidates = sorted(self._first_candidates(heap))
        cpu_deadline = time.thread_time() + _MAX_CPU_SECONDS_PER_READ
        self._frames.clear()
        scanned_before = self._code_objects.line_table_bytes_scanned
        self._line_table_limit = scanned_before + MAX_LINE_TABLE_BYTES_PER_READ
        copies = _copy_twice(memory, candidates)
        suspensions: dict[int, _Suspension | None] = dict.fromkeys(copies)
        awaited: set[int] = set()
        for coroutine, versions in copies.items():
            positions = {
                self._position(memory, coroutine, copy)
                if copy.startswith(self._type_pointer, _OBJECT_TYPE)
                else None
                for copy in set(versions)
            }
            awaited.update(position.awaited for position in positions if position)
            if len(positions) == 1 and (position := positions.pop()):
                suspensions[coroutine] = self._suspension(memory, coroutine, position, copies)
        chains, objects = {}, Objects(memory, self._interpreter)
        for root in copies.keys() - awaited:
            if time.thread_time() > cpu_deadline:
                self.caveat = "The coroutines are missing: reading them took too long."
                return []
            chains[root] = self._chain(objects, root, suspensions)
        awaited.update(suspension.awaited for suspension in suspensions.values() if suspension)
        return [stack for root, stack in chains.items() if stack and root not in awaited]

    @staticmethod
    def with_cut_marked(stack: tuple[Frame, ...]) -> tuple[Frame, ...]:
        """Return the stack, with a truncation marker if it reached the depth limit."""
        return stack if len(stack) < _MAX_DEPTH else (*stack, TRUNCATED_FRAME)

    def _first_candidates(self, heap: ResidentMemory) -> set[int]:
        found: set[int] = set()
        for block in self._blocks:
            for address in self._candidates_in(heap, block):
                if len(found) == _MAX_COROUTINES and address not in found:
                    self.caveat = (
                        f"Only {_MAX_COROUTINES:,} of the coroutines are read, so tasks are "
                        "missing, and a task's stack may lack its outer calls."
                    )
                    return found
                found.add(address)
        return found

    def _candidates_in(self, heap: ResidentMemory, block: int) -> Iterator[int]:
        data, offset = heap.at(block, _BLOCK_BYTES), -1
        while (offset := data.find(self._search_key, offset + 1)) >= 0:
            # Skip to a full match, so that a heap full of partial matches cannot slow this loop.
            if (offset := data.find(self._type_pointer, offset)) < 0:
                return
            yield block + offset - _OBJECT_TYPE

    def _chain(
        self, objects: Objects, coroutine: int, suspensions: dict[int, _Suspension | None]
    ) -> tuple[Frame, ...]:
        def is_to_thread(address: int) -> bool:
            other = suspensions.get(address)
            return other is not None and other.frames[0].symbol == "to_thread"

        memory, frames = objects.memory, list[Frame]()
        suspension = suspensions[coroutine]
        while suspension is not None and len(frames) < _MAX_DEPTH:
            frames += suspension.frames
            awaited = suspension.awaited
            if not awaited:
                job = job_frame(objects, suspension.position.awaited, is_to_thread)
                if job and self._current_position(memory, coroutine) == suspension.position:
                    frames.append(job)
                break
            if awaited not in suspensions:  # a generator, or in an unscanned block
                position = self._current_position(memory, awaited)
                is_awaited = self._current_position(memory, coroutine) == suspension.position
                suspensions[awaited] = None
                if position and is_awaited:
                    suspensions[awaited] = self._suspension(memory, awaited, position, ())
            coroutine, suspension = awaited, suspensions[awaited]
        return tuple(frames)

    def _scan_heap(self, heap: ResidentMemory, pagemap: PageMap) -> None:
        cpu_before = time.thread_time()
        self._blocks = [
            block
            for block in islice(self._resident_heap_blocks(pagemap), _MAX_BLOCKS)
            if any(self._candidates_in(heap, block))
        ]
        self._scan_due_at = time.monotonic() + rest_after(cpu_before, _MAX_CPU_SHARE_OF_HEAP_SCANS)

    def _resident_heap_blocks(self, pagemap: PageMap) -> Iterator[int]:
        mappings = (
            range(mapping.start, mapping.end)
            for mapping in read_mappings(self._pid)
            if mapping.file in ("", "[heap]") or mapping.file.startswith("[anon:")
            if mapping.end - mapping.start < _MAX_MAPPING_BYTES
        )
        for run in chain.from_iterable(pagemap.scan(mappings)):
            yield from run[::_BLOCK_BYTES]

    def _current_position(self, memory: Memory, coroutine: int) -> _Position | None:
        return self._position(memory, coroutine, memory.at(coroutine, _COPIED_BYTES))

    def _position(self, memory: Memory, coroutine: int, copy: bytes) -> _Position | None:
        frame = self._layout.frame_offset
        if len(copy) < frame + _FRAME_HEADER.size:
            return None
        is_referenced = any(copy[:_REFERENCE_COUNT_BYTES])
        is_suspended = copy[frame - _STATE_BEFORE_FRAME] in self._layout.suspended_states
        if not is_referenced or not is_suspended:
            return None
        header = _FRAME_HEADER.unpack_from(copy, frame)
        if self._layout.has_stack_pointer:
            stack_top = header[_FRAME_STACK_TOP] - coroutine
        else:
            value_count = header[_FRAME_STACK_TOP] & 0xFFFFFFFF  # a 32-bit member
            stack_top = frame + _FRAME_HEADER.size + _WORD_BYTES * value_count
        slot = stack_top - _WORD_BYTES * self._layout.awaited_depth
        if 0 <= slot <= len(copy) - _WORD_BYTES:
            awaited = int.from_bytes(copy[slot : slot + _WORD_BYTES], "little")
        else:
            awaited = memory.number(coroutine + slot)
        code = header[self._frame_code_index] & ~POINTER_TAG_BITS
        return _Position(code, header[_FRAME_INSTRUCTION], awaited & ~POINTER_TAG_BITS)

    def _suspension(
        self, memory: Memory, coroutine: int, position: _Position, copied: Container[int]
    ) -> _Suspension | None:
        """Return a suspended coroutine's frames and what it awaits, or None on failure.

        ``copied`` holds the addresses of the coroutines that were copied together with this one.
        """
        place = position.code, position.instruction
        if place not in self._frames:
            if self._code_objects.line_table_bytes_scanned >= self._line_table_limit:
                return None
            try:
                location = self._code_objects.location(memory, *place)
            except InconsistentReadError:
                return None
            self._frames[place] = managed_frame(location.function, location.file, location.line)
        awaited = position.awaited
        if awaited not in copied:
            awaited = _coroutine_in(memory, awaited)
            if awaited and self._current_position(memory, coroutine) != position:
                awaited = 0  # The coroutine has run since, so this address may be stale.
        function, frame = self._frames[place], coroutine + self._layout.frame_offset
        if function.symbol in _REDIS_CALLS and (command := self._blocking_command(memory, frame)):
            return _Suspension(
                (managed_frame(f"Redis.{command}", function.file), function), awaited, position
            )
        return _Suspension((function,), awaited, position)

    def _blocking_command(self, memory: Memory, frame: int) -> str:
        """Return the blocking Redis command that an ``execute_command`` frame runs, or "".

        The stack would not show the command otherwise: methods such as redis-py's ``blpop`` just
        return the ``execute_command`` coroutine, so they have no frame of their own.
        """
        arguments = memory.number(frame + self._variables_offset + _WORD_BYTES) & ~POINTER_TAG_BITS
        if _type_name(memory, arguments) == b"cell":
            arguments = memory.number(arguments + _CELL_CONTENT)
        items_offset = memory.number(memory.number(arguments + _OBJECT_TYPE) + _TYPE_BASIC_SIZE)
        name = memory.number(arguments + items_offset) + self._string_data
        match = _BLOCKING_REDIS_COMMAND.match(memory.at(name, _MAX_REDIS_COMMAND_BYTES))
        return match[1].decode().lower() if match else ""


def _copy_twice(memory: Memory, addresses: list[int]) -> dict[int, tuple[bytes, bytes]]:
    """Return two copies of the objects at these ascending addresses, taken in quick succession.

    Comparing the copies reveals coroutines that have moved on. Copying is retried if this thread
    was descheduled, because a coroutine could have looped back to the same position in the
    meantime.
    """
    groups: list[list[int]] = []
    for address in addresses:
        if not groups or address - groups[-1][-1] > _MAX_GAP_BYTES:
            groups.append([])
        groups[-1].append(address)
    spans = [(group[0], group[-1] + _COPIED_BYTES - group[0]) for group in groups]
    best: list[bytes] = []
    least_held_up = inf
    for _ in range(_MAX_ATTEMPTS):
        before = time.monotonic() - time.thread_time()
        data = [memory.at(*span) for span in 2 * spans]
        if (held_up := time.monotonic() - time.thread_time() - before) < least_held_up:
            best, least_held_up = data, held_up
        if held_up < _MAX_SECONDS_HELD_UP:
            break
    copies = {}
    for group, first, second in zip(groups, best, best[len(groups) :], strict=False):
        for address in group:
            part = slice(address - group[0], address - group[0] + _COPIED_BYTES)
            copies[address] = first[part], second[part]
    return copies


def _coroutine_in(memory: Memory, awaited: int) -> int:
    type_name = _type_name(memory, awaited)
    if type_name in _WRAPPER_TYPES:
        return memory.number(awaited + _WRAPPED_COROUTINE)
    return awaited if type_name in _TYPES_WITH_FRAME else 0


def _type_name(memory: Memory, instance: int) -> bytes:
    type_object = memory.number(instance + _OBJECT_TYPE)
    name = memory.at(memory.number(type_object + _TYPE_NAME), _MAX_TYPE_NAME_BYTES)
    return name.partition(b"\0")[0]
