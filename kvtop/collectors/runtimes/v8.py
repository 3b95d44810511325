"""Finds the JavaScript functions on the native stack of a Node.js thread.

The Node.js binary describes the layout of V8's objects in ``v8dbg_*`` symbols, which exist for
post-mortem debuggers. Relative to its frame pointer, a frame has these words:

    +3   the called function, in the exit frame of a C++ builtin such as JSON.parse
     0   the caller's frame pointer, which is a higher address
    -1   the function's context, or else a marker with the frame's type
    -2   the function, if the word above is a context

Pointers to heap objects are tagged: their lowest bit is set. Any other word is a small integer
("Smi") with its value in the upper 32 bits.
"""

from __future__ import annotations

import os
import re
import struct
import threading
import time
import weakref
from itertools import pairwise
from math import inf

from kvtop.linux.blocked_call import BlockedCall
from kvtop.linux.procfs import read_mappings
from kvtop.linux.stack_sampler import STACK_BYTES, StackCopy
from kvtop.profile.frames import (
    Frame,
    javascript_frame,
    v8_builtin_frame,
)
from kvtop.symbols.elf import ElfFile, read_object

Stack = tuple[Frame, ...]
"""The root first."""

_WORD_BYTES = 8
_HEAP_OBJECT_TAG = 1
_STRONG_POINTER_MASK = 3  # A weak reference has both of these bits set.
_SMI_SHIFT = 32
_NOT_AN_OBJECT = -1

# Words relative to a frame pointer; see the module's docstring.
_BUILTIN_SLOT, _MARKER_SLOT, _FUNCTION_SLOT = 3, -1, -2

_MAX_INLINED_LOCAL_NAMES = 75  # With more, a ScopeInfo has their names in a hash table.
_SCOPE_INFO_TAIL = struct.Struct("9Q")
"""The optional words after a ScopeInfo's variables: names, then start and end position."""
_MAX_NAMES_IN_TAIL = 3
_START_POSITION_WORD = 4
"""Since V8 13, the positions are in the ScopeInfo's header, which is longer for that reason."""
_MAX_STRING_BYTES = 4 << 20
_MAX_STRING_DEPTH = 4
_FUNCTION_CACHE_SECONDS = 10.0  # The garbage collector moves functions, and reuses their addresses.
_MAX_CACHED_CLOSURES = 10_000
_MAX_CACHED_SOURCES = 8
_MAX_CACHED_BUILDS = 16

_NODE_FILE = re.compile(r"node[\d.so]*$")
_IS_ARM = os.uname().machine == "aarch64"
_EPOLL_SYSCALLS = "epoll_wait", "epoll_pwait"
_EPOLL_EVENT_BYTES = 16 if _IS_ARM else 12
_LIBUV_MAX_EVENTS = 1024
"""The length of the array that uv__io_poll keeps on its stack and passes to epoll."""

_constants_by_build: dict[frozenset[tuple[str, int]], dict[str, int]] = {}
"""Reading them takes as long as a short-lived child process runs."""
_constants_lock = threading.Lock()


class _OutOfTimeError(Exception):
    """`V8Memory.cpu_deadline` has passed."""


class V8Memory:
    """Reads the JavaScript stacks of one process, which keeps running meanwhile."""

    def __init__(self, pid: int) -> None:
        """Open the process. Raises OSError, or LookupError if it has no debugger metadata."""
        self.cpu_deadline = inf
        """The `time.thread_time` after which a stack with a new function is returned empty."""
        self._descriptor = os.open(f"/proc/{pid}/mem", os.O_RDONLY | os.O_CLOEXEC)
        # A worker thread may still be reading when the collector is cancelled.
        weakref.finalize(self, os.close, self._descriptor)
        self._constants = _debugger_constants(pid)
        self._exit_markers = self._frame_markers("Exit", "BuiltinExit")
        """They mark calls from JavaScript to C++."""
        self._entry_markers = self._frame_markers("Entry", "ConstructEntry")
        """They mark calls from C++ to JavaScript."""
        self._functions: dict[int, Frame | None] = {}
        """By the address of their SharedFunctionInfo."""
        self._closures: dict[int, Frame | None] = {}
        """By the address of their JSFunction. They name the samples that are read after an exit."""
        self._sources: dict[int, str] = {}
        """By the address of their Script."""
        self._cache_expires_at = 0.0

    @property
    def is_gone(self) -> bool:
        """Whether the process has exited, or has replaced its program with execve(2)."""
        try:
            return not os.pread(self._descriptor, 1, 0)
        except OSError:
            return False  # There still is an address space, in which address 0 is not mapped.

    def running_stack(self, copy: StackCopy) -> Stack:
        """Return the JavaScript functions in a copy of a running thread's stack."""
        frame_pointer = copy.frame_pointer
        points_into_stack = 0 <= copy.second_argument - copy.stack_pointer < len(copy.stack)
        if points_into_stack and copy.third_argument == _LIBUV_MAX_EVENTS:
            frame_pointer = _end_of_events(copy.second_argument, copy.third_argument)
        return self._stack(copy.stack_pointer, frame_pointer, copy.stack)

    def sleeping_stack(self, call: BlockedCall) -> Stack:
        """Return the JavaScript functions of a thread that is blocked in this call."""
        if not call.arguments:
            return ()
        start, frame_pointer = call.stack_pointer, 0
        if call.name in _EPOLL_SYSCALLS:
            frame_pointer = _end_of_events(call.arguments[1], call.arguments[2])
        try:
            data = os.pread(self._descriptor, STACK_BYTES, start)
        except (OSError, OverflowError):
            return ()
        return self._stack(start, frame_pointer, data)

    def _frame_markers(self, *frame_types: str) -> set[int]:
        # A marker is shifted by one bit, so that it does not look like a pointer.
        return {self._constants[f"frametype_{name}Frame"] << 1 for name in frame_types}

    def _stack(self, start: int, frame_pointer: int, data: bytes) -> Stack:
        if time.monotonic() > self._cache_expires_at:
            self._functions.clear()
            self._sources.clear()
            self._cache_expires_at = time.monotonic() + _FUNCTION_CACHE_SECONDS
        whole_words = data[: len(data) - len(data) % _WORD_BYTES]
        try:
            return tuple(reversed(self._unwind(start, frame_pointer, whole_words)))
        except _OutOfTimeError:
            return ()

    def _unwind(self, start: int, frame_pointer: int, data: bytes) -> list[Frame]:
        """Return the functions in a copy of the stack from address ``start``, innermost first.

        ``frame_pointer`` is used if it points into the copy. C++ code may omit frame pointers, so
        wherever the chain breaks, this scans for the next word that looks like a frame. That can
        find leftovers of calls that have returned; the next exit frame or the end exposes them.
        """
        words, end = memoryview(data).cast("Q"), start + len(data)
        next_frame = -_FUNCTION_SLOT
        if start <= frame_pointer < end:
            next_frame = max(next_frame, (frame_pointer - start) // _WORD_BYTES)
        indexed_words = enumerate(words[next_frame:-_BUILTIN_SLOT], next_frame)
        candidates = [index for index, word in indexed_words if start < word < end]
        functions: list[Frame] = []
        confirmed, is_called_from_cpp = 0, False
        for index in candidates:
            is_exit = words[index + _MARKER_SLOT] in self._exit_markers
            if is_exit and not is_called_from_cpp:
                del functions[confirmed:]  # Only C++ runs below an exit frame.
            elif index < next_frame:
                continue
            function = self._function_of_frame(words, index, is_exit)
            if function is not None:
                functions.append(function)
            elif not is_exit and index != next_frame:
                continue
            next_frame = max(index + 1, (words[index] - start) // _WORD_BYTES)
            is_called_from_cpp = words[next_frame + _MARKER_SLOT] in self._entry_markers
            if is_exit or is_called_from_cpp:
                confirmed = len(functions)
        is_whole_stack = len(data) < STACK_BYTES
        if is_whole_stack and not is_called_from_cpp:
            del functions[confirmed:]  # Real JavaScript frames end in an entry frame.
        return functions

    def _function_of_frame(self, words: memoryview, index: int, is_exit: bool) -> Frame | None:
        has_context = words[index + _MARKER_SLOT] & _HEAP_OBJECT_TAG
        if has_context:
            return self._function(words[index + _FUNCTION_SLOT])
        return self._function(words[index + _BUILTIN_SLOT]) if is_exit else None

    def _function(self, pointer: int) -> Frame | None:
        """Return the frame for a JSFunction, or None if the word is anything else."""
        if pointer & _STRONG_POINTER_MASK != _HEAP_OBJECT_TAG:
            return None
        try:
            shared_info = self._field(pointer, "JSFunction__shared")
            if shared_info not in self._functions:
                if time.thread_time() > self.cpu_deadline:
                    raise _OutOfTimeError
                self._functions[shared_info] = self._read_function(shared_info)
        except struct.error:  # The read was empty, so the address space is gone.
            return self._closures.get(pointer)
        except (OSError, OverflowError):
            return None
        if len(self._closures) >= _MAX_CACHED_CLOSURES:
            self._closures.clear()
        function = self._closures[pointer] = self._functions[shared_info]
        return function

    def _read_function(self, shared_info: int) -> Frame | None:
        if not self._has_type(shared_info, "SharedFunctionInfo"):
            return None
        name_or_scope = self._field(shared_info, "SharedFunctionInfo__name_or_scope_info")
        if self._has_type(name_or_scope, "ScopeInfo"):
            name, position = self._read_scope_info(name_or_scope)
        else:
            name, position = self._string(name_or_scope), 0
        script = self._field(shared_info, "SharedFunctionInfo__script")
        if not self._has_type(script, "Script"):
            return v8_builtin_frame(name)
        file = self._string(self._field(script, "Script__name")).removeprefix("file://")
        line = self._source(script).count("\n", 0, position) + 1
        return javascript_frame(name, file, line)

    def _source(self, script: int) -> str:
        if script not in self._sources:
            if len(self._sources) >= _MAX_CACHED_SOURCES:
                del self._sources[next(iter(self._sources))]
            self._sources[script] = self._string(self._field(script, "Script__source"))
        return self._sources[script]

    def _read_scope_info(self, scope_info: int) -> tuple[str, int]:
        """Return a function's name, and the position of its parameter list in the source."""

        def address_of(word: int) -> int:
            return scope_info - _HEAP_OBJECT_TAG + _WORD_BYTES * word

        # V8's indices do not count the first word, which points to the object's map.
        header_words = 1 + self._constants["scopeinfo_idx_first_vars"]
        count_word = 1 + self._constants["scopeinfo_idx_ncontextlocals"]
        local_count = self._word(address_of(count_word)) >> _SMI_SHIFT
        name_words = local_count if local_count < _MAX_INLINED_LOCAL_NAMES else 1
        tail_address = address_of(header_words + name_words + local_count)
        tail = _SCOPE_INFO_TAIL.unpack(
            os.pread(self._descriptor, _SCOPE_INFO_TAIL.size, tail_address)
        )
        if header_words > _START_POSITION_WORD:
            position = self._word(address_of(_START_POSITION_WORD))
        else:
            position = _first_smi_range_start(tail)
        names = (self._string(word) for word in tail[:_MAX_NAMES_IN_TAIL])
        return next(filter(None, names), ""), position >> _SMI_SHIFT

    def _string(self, pointer: int, depth: int = 0) -> str:
        """Return the content of a JavaScript string, or '' for any other object."""
        constants, instance_type = self._constants, self._instance_type(pointer)
        if not 0 <= instance_type < constants["FirstNonstringType"] or depth > _MAX_STRING_DEPTH:
            return ""
        representation = instance_type & constants["StringRepresentationMask"]
        if representation == constants["ConsStringTag"]:
            first = self._string(self._field(pointer, "ConsString__first"), depth + 1)
            return first + self._string(self._field(pointer, "ConsString__second"), depth + 1)
        if representation == constants["ThinStringTag"]:
            return self._string(self._field(pointer, "ThinString__actual"), depth + 1)
        if representation != constants["SeqStringTag"]:
            return ""
        length = self._field(pointer, "String__length") & 0xFFFFFFFF  # a 32-bit field
        if instance_type & constants["StringEncodingMask"] == constants["OneByteStringTag"]:
            size, encoding = length, "latin-1"
        else:
            size, encoding = 2 * length, "utf-16-le"
        start = pointer - _HEAP_OBJECT_TAG + constants["class_SeqOneByteString__chars"]
        data = os.pread(self._descriptor, min(size, _MAX_STRING_BYTES), start)
        return data.decode(encoding, "replace")

    def _has_type(self, pointer: int, name: str) -> bool:
        return self._instance_type(pointer) == self._constants[f"type_{name}"]

    def _instance_type(self, pointer: int) -> int:
        if not pointer & _HEAP_OBJECT_TAG:
            return _NOT_AN_OBJECT
        object_map = self._word(pointer - _HEAP_OBJECT_TAG)
        return self._field(object_map, "Map__instance_type") & 0xFFFF  # a 16-bit field

    def _field(self, pointer: int, name: str) -> int:
        return self._word(pointer - _HEAP_OBJECT_TAG + self._constants[f"class_{name}"])

    def _word(self, address: int) -> int:
        """Read a word. Raises OSError, OverflowError or struct.error if it is not mapped."""
        return int(struct.unpack("Q", os.pread(self._descriptor, _WORD_BYTES, address))[0])


def _first_smi_range_start(words: tuple[int, ...]) -> int:
    """Return the first of two adjacent Smis in ascending order, or 0."""
    for start, end in pairwise(words):
        are_smis = not (start | end) & _HEAP_OBJECT_TAG
        if are_smis and start <= end:
            return start
    return 0


def _end_of_events(address: int, count: int) -> int:
    """Return the end of libuv's event array, which still holds the frames of earlier calls."""
    return address + _EPOLL_EVENT_BYTES * count


def _debugger_constants(pid: int) -> dict[str, int]:
    """Return the ``v8dbg_*`` constants of a process, which has them in node or in libnode."""
    mappings = [mapping for mapping in read_mappings(pid) if _NODE_FILE.search(mapping.file)]
    files = {mapping.file for mapping in mappings}
    build = frozenset((mapping.device, mapping.inode) for mapping in mappings)
    with _constants_lock:
        if build in _constants_by_build:
            return _constants_by_build[build]
        candidates = (read_object(pid, file, _read_constants) or {} for file in files)
        constants = max(candidates, key=len, default={})
        if "frametype_ExitFrame" in constants and len(_constants_by_build) < _MAX_CACHED_BUILDS:
            _constants_by_build[build] = constants
        return constants


def _read_constants(elf: ElfFile) -> dict[str, int]:
    section = elf.section(".data")
    if section is None:
        return {}
    content = elf.read(section)
    constants = {"class_Script__source": 8}  # Node.js 16 lacks this symbol.
    for symbol, address in elf.variables(b"v8dbg_"):
        offset = address - section.address
        # Constants that are zero are in .bss, outside of this section.
        value = content[offset : offset + 4] if offset >= 0 else b""
        constants[_constant_name(symbol)] = int.from_bytes(value, "little", signed=True)
    if offset := constants.get("class_SharedFunctionInfo__script_or_debug_info", 0):
        constants["class_SharedFunctionInfo__script"] = offset  # its name in older versions
    return constants


def _constant_name(symbol: str) -> str:
    """Drop the prefix, and the varying type suffix of ``v8dbg_class_Script__name__Object``."""
    parts = symbol.removeprefix("v8dbg_").split("__")
    return "__".join(parts[:2]) if parts[0].startswith("class_") else parts[0]
