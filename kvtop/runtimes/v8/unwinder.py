"""Finds the JavaScript functions on the native stack of a Node.js thread.

The Node.js binary describes the layout of V8's objects in ``v8dbg_*`` symbols, which exist for
post-mortem debuggers. Relative to its frame pointer, a frame has these words:

    +3   the called function, in the exit frame of a C++ builtin such as JSON.parse
    +1   the return address, in the caller's code
     0   the caller's frame pointer, which is a higher address
    -1   the function's context, or else a marker with the frame's type
    -2   the function, if the word above is a context
"""

from __future__ import annotations

import codecs
import os
import struct
import time
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from kvtop.linux.blocked_call import BlockedCall
from kvtop.linux.procfs import Memory
from kvtop.linux.stack_sampler import STACK_BYTES, StackCopy
from kvtop.runtimes.interface import (
    TRUNCATED,
    LoadedProgram,
    Location,
    Stack,
    UnsupportedRuntimeError,
)
from kvtop.runtimes.v8.heap import HEAP_OBJECT_TAG, SMI_SHIFT, WORD_BYTES, Heap
from kvtop.runtimes.v8.inlining import INLINING_CONSTANTS, VARYING_CONSTANTS, Inlining
from kvtop.runtimes.v8.libuv import MAX_EVENTS, EventArrays, end_of_events
from kvtop.symbols.script_lines import MAX_LINES, URL_COMMENT, ScriptLines, code_units
from kvtop.util.bounded_dict import BoundedDict

_STRONG_POINTER_MASK = 3  # A weak reference has both of these bits set.

# Words relative to a frame pointer; see the module's docstring.
_BUILTIN_SLOT, _RETURN_SLOT, _MARKER_SLOT, _FUNCTION_SLOT = 3, 1, -1, -2
_OUTER_EXIT_SLOT = -3 if os.uname().machine == "aarch64" else -8
"""The word of an entry frame that points to the next exit frame further out, or is 0 if no
JavaScript runs there. It is V8's ``EntryFrameConstants::kNextExitFrameFPOffset``."""

_MAX_INLINED_LOCAL_NAMES = 75  # With more, a ScopeInfo has their names in a hash table.
_SCOPE_INFO_TAIL = struct.Struct("9Q")
"""The optional words after a ScopeInfo's variables: names, then start and end position."""
_MAX_NAMES_IN_TAIL = 3
_START_POSITION_WORD = 4
"""Word index of the start position in a ScopeInfo's header. Before V8 13, the header is shorter and
lacks it."""
_UNCACHED_EXTERNAL_STRING = 1 << 4
"""The instance type bit that marks an external string with no cached pointer to its text."""
_MAX_SOURCE_LENGTH = 64 << 20  # as for the file, when its source map is loaded
_MAX_STRING_DEPTH = 4
_FUNCTION_CACHE_SECONDS = 10.0  # The garbage collector moves functions, and reuses their addresses.
_INLINED_CACHE_SECONDS = 60.0
"""Lifetime of the cache of inlined functions. It can be long, because an entry goes stale only if
the function is recompiled at the same address."""
_MAX_CACHED_CLOSURES = 10_000
_MAX_CACHED_SOURCES = 2000
_MAX_CACHED_FUNCTIONS = 20_000
_MAX_CACHED_ADDRESSES = 20_000
_MAX_FRAMES = 2048
_MAX_NAME_LENGTH = 200
_MAX_FILE_LENGTH = 512

_EPOLL_SYSCALLS = "epoll_wait", "epoll_pwait"

_CONSTANTS = frozenset(
    (
        *(
            "ConsStringTag",
            "ExternalStringTag",
            "OneByteStringTag",
            "SeqStringTag",
            "ThinStringTag",
        ),
        *("FirstNonstringType", "StringEncodingMask", "StringRepresentationMask"),
        *("class_ConsString__first", "class_ConsString__second", "class_ThinString__actual"),
        *("class_SeqOneByteString__chars", "class_String__length", "class_Map__instance_type"),
        *("class_JSFunction__shared", "class_Script__name", "class_Script__source"),
        *("class_SharedFunctionInfo__name_or_scope_info", "class_SharedFunctionInfo__script"),
        *("frametype_BuiltinExitFrame", "frametype_ExitFrame"),
        *("frametype_ConstructEntryFrame", "frametype_EntryFrame"),
        *("scopeinfo_idx_first_vars", "scopeinfo_idx_ncontextlocals"),
        *("type_ScopeInfo", "type_Script", "type_SharedFunctionInfo"),
    )
)
"""The required ``v8dbg_*`` constants, named without their prefix and type suffix."""


class _Source(NamedTuple):
    lines: ScriptLines
    names_map: bool


class V8Unwinder:
    """Reads the JavaScript stacks of one process, without stopping it.

    Each frame's `Location` is the start of its function's parameter list. A builtin has no file,
    and line 0 means that the line is unknown.
    """

    def __init__(self, memory: Memory, constants: dict[str, int], uv_run: range = range(0)) -> None:
        """Create an unwinder. ``uv_run`` has the addresses of libuv's event loop function."""
        self._memory = memory
        self._event_arrays = EventArrays(uv_run, memory.at)
        self._heap = Heap(memory, constants)
        has_inlining_data = constants.keys() >= INLINING_CONSTANTS
        self._inlining = Inlining(self._heap, constants) if has_inlining_data else None
        self._constants = constants
        self._exit_markers = self._frame_markers("Exit", "BuiltinExit")
        """The frame markers of calls from JavaScript to C++."""
        self._entry_markers = self._frame_markers("Entry", "ConstructEntry")
        """The frame markers of calls from C++ to JavaScript."""
        self._functions: dict[int, Location | None] = {}
        """Function locations, keyed by SharedFunctionInfo address."""
        self._closures = BoundedDict[int, Location | None](_MAX_CACHED_CLOSURES)
        """Function locations, keyed by JSFunction address. They are a fallback for samples that are
        unwound after the process has exited.
        """
        self._inlined = BoundedDict[tuple[int, Location], tuple[Location, ...] | None](
            _MAX_CACHED_ADDRESSES
        )
        """The inlined functions, innermost first, keyed by (address, function). None for an address
        outside the function's optimized code.
        """
        self._sources: dict[int, _Source | None] = {}
        """Line indexes of scripts, keyed by the address of the source text."""
        self._cached_lines = 0
        self._cache_expires_at = self._inlined_expires_at = 0.0

    def running_stack(self, tid: int, copy: StackCopy) -> Stack:
        """Return the JavaScript functions in a copy of a running thread's stack."""
        frame_pointer = copy.frame_pointer
        points_into_stack = 0 <= copy.second_argument - copy.stack_pointer < len(copy.stack)
        if points_into_stack and copy.third_argument == MAX_EVENTS:
            frame_pointer = end_of_events(copy.second_argument, copy.third_argument)
            self._event_arrays.note_epoll(tid, copy.stack_pointer, copy.stack, copy.second_argument)
        # A builtin without a frame has its return address in a register, or on top of the stack.
        return_address = copy.link_register or int.from_bytes(copy.stack[:WORD_BYTES], "little")
        addresses = copy.program_counter, return_address
        stack = self._event_arrays.erased(tid, copy.stack_pointer, copy.stack, copy.frame_pointer)
        return self._stack(copy.stack_pointer, frame_pointer, stack, addresses)

    def blocked_stack(self, tid: int, call: BlockedCall) -> Stack:
        """Return the JavaScript functions of a thread that is blocked in this call."""
        if not call.arguments:
            return ()
        start, frame_pointer = call.stack_pointer, 0
        stack = self._memory.at(start, STACK_BYTES)
        if call.name in _EPOLL_SYSCALLS:
            frame_pointer = end_of_events(call.arguments[1], call.arguments[2])
            self._event_arrays.note_epoll(tid, start, stack, call.arguments[1])
        return self._stack(start, frame_pointer, self._event_arrays.erased(tid, start, stack), ())

    def _frame_markers(self, *frame_types: str) -> set[int]:
        # A marker is shifted by one bit, so that it does not look like a pointer.
        return {self._constants[f"frametype_{name}Frame"] << 1 for name in frame_types}

    def _stack(
        self, start: int, frame_pointer: int, data: bytes, addresses: tuple[int, ...]
    ) -> Stack:
        is_full = len(self._functions) > _MAX_CACHED_FUNCTIONS
        if is_full or time.monotonic() > self._cache_expires_at:
            self._functions.clear()
            self._forget_sources()
            if self._inlining is not None:
                self._inlining.forget_pages()
            self._cache_expires_at = time.monotonic() + _FUNCTION_CACHE_SECONDS
        if time.monotonic() > self._inlined_expires_at:
            self._inlined.clear()
            self._inlined_expires_at = time.monotonic() + _INLINED_CACHE_SECONDS
        whole_words = data[: len(data) - len(data) % WORD_BYTES]
        functions = self._unwind(start, frame_pointer, whole_words, addresses)
        if len(functions) > _MAX_FRAMES:
            functions[_MAX_FRAMES - 1 :] = [TRUNCATED]
        return tuple(reversed(functions))

    def _unwind(
        self, start: int, frame_pointer: int, data: bytes, addresses: tuple[int, ...]
    ) -> list[Location]:
        """Return the functions in ``data``, a stack copy that begins at ``start``, innermost first.

        ``addresses`` are candidates for the innermost frame's program counter. C++ code may omit
        frame pointers, so wherever the chain of frame pointers breaks, this scans for the next word
        that looks like a frame. The scan can find stale frames, which are dropped later.
        """
        words, end = memoryview(data).cast("Q"), start + len(data)
        next_frame = -_FUNCTION_SLOT
        if start <= frame_pointer < end:
            next_frame = max(next_frame, (frame_pointer - start) // WORD_BYTES)
        indexed_words = enumerate(words[next_frame:-_BUILTIN_SLOT], next_frame)
        candidates = [index for index, word in indexed_words if start < word < end]
        functions: list[Location] = []
        confirmed, is_called_from_cpp = 0, False
        for index in candidates:
            is_exit = words[index + _MARKER_SLOT] in self._exit_markers
            if is_exit and not is_called_from_cpp:
                del functions[confirmed:]  # Only C++ runs below an exit frame.
            elif index < next_frame:
                continue
            function = self._function_of_frame(words, index, is_exit)
            if function is not None:
                if index == next_frame and not is_exit:
                    functions += self._inlined_in(
                        function, words[index + _FUNCTION_SLOT], addresses
                    )
                functions.append(function)
            elif not is_exit and index != next_frame:
                continue
            next_frame = max(index + 1, (words[index] - start) // WORD_BYTES)
            addresses = (words[index + _RETURN_SLOT],)
            is_called_from_cpp = words[next_frame + _MARKER_SLOT] in self._entry_markers
            if is_exit or is_called_from_cpp:
                confirmed = len(functions)
            outer_exit = next_frame + _OUTER_EXIT_SLOT
            if is_called_from_cpp and outer_exit >= 0 and not words[outer_exit]:
                break  # Whatever looks like a frame further out is left over from earlier calls.
        is_whole_stack = len(data) < STACK_BYTES
        if is_whole_stack and not is_called_from_cpp:
            del functions[confirmed:]  # Real JavaScript frames end in an entry frame.
        elif functions and not is_called_from_cpp:
            functions.append(TRUNCATED)
        return functions

    def _function_of_frame(self, words: memoryview, index: int, is_exit: bool) -> Location | None:
        has_context = words[index + _MARKER_SLOT] & HEAP_OBJECT_TAG
        if has_context:
            return self._function(words[index + _FUNCTION_SLOT])
        return self._function(words[index + _BUILTIN_SLOT]) if is_exit else None

    def _function(self, pointer: int) -> Location | None:
        if pointer & _STRONG_POINTER_MASK != HEAP_OBJECT_TAG:
            return None
        try:
            function = self._location(self._heap.field(pointer, "JSFunction__shared"))
        except struct.error:  # The read was empty, so the address space is gone.
            return self._closures.get(pointer)
        except OSError, OverflowError:
            return None
        self._closures[pointer] = function
        return function

    def _inlined_in(
        self, function: Location, closure: int, addresses: tuple[int, ...]
    ) -> tuple[Location, ...]:
        """Return the functions that are inlined into ``function`` at a program counter.

        ``addresses`` are candidates for that program counter.
        """
        for address in addresses:
            if (address, function) not in self._inlined:
                self._inlined[address, function] = self._read_inlined(address, closure)
            if (inlined := self._inlined[address, function]) is not None:
                return inlined
        return ()

    def _read_inlined(self, address: int, closure: int) -> tuple[Location, ...] | None:
        if self._inlining is None:
            return None
        with suppress(OSError, OverflowError, struct.error):
            shared_info = self._heap.field(closure, "JSFunction__shared")
            if (inlined := self._inlining.inlined_before(address, shared_info)) is not None:
                functions = tuple(filter(None, map(self._location, inlined)))
                return functions if len(functions) == len(inlined) else ()
        return None

    def _location(self, shared_info: int) -> Location | None:
        if shared_info not in self._functions:
            self._functions[shared_info] = self._read_function(shared_info)
        return self._functions[shared_info]

    def _read_function(self, shared_info: int) -> Location | None:
        if not self._heap.has_type(shared_info, "SharedFunctionInfo"):
            return None
        name_or_scope = self._heap.field(shared_info, "SharedFunctionInfo__name_or_scope_info")
        if self._heap.has_type(name_or_scope, "ScopeInfo"):
            name, position = self._read_scope_info(name_or_scope)
        else:
            name, position = self._string(name_or_scope), 0
        script = self._heap.field(shared_info, "SharedFunctionInfo__script")
        if not self._heap.has_type(script, "Script"):
            return Location(name[:_MAX_NAME_LENGTH], "", 0)
        file = self._string(self._heap.field(script, "Script__name")).removeprefix("file://")
        source = self._source(script)
        if source is None:
            return Location(name[:_MAX_NAME_LENGTH], file[:_MAX_FILE_LENGTH], 0)
        line, column = source.lines.position(max(0, position))
        mapped_column = column + 1 if source.names_map else 0
        return Location(name[:_MAX_NAME_LENGTH], file[:_MAX_FILE_LENGTH], line + 1, mapped_column)

    def _source(self, script: int) -> _Source | None:
        """Return a script's line index, or None if its text is unreadable (Node's builtins)."""
        pointer = self._heap.field(script, "Script__source")
        if pointer not in self._sources:
            if len(self._sources) >= _MAX_CACHED_SOURCES or self._cached_lines > MAX_LINES:
                self._forget_sources()
            text = code_units(self._string(pointer, _MAX_SOURCE_LENGTH))
            lines = ScriptLines(text)
            self._sources[pointer] = _Source(lines, URL_COMMENT in text) if text else None
            self._cached_lines += len(lines)
        return self._sources[pointer]

    def _forget_sources(self) -> None:
        self._sources.clear()
        self._cached_lines = 0

    def _read_scope_info(self, scope_info: int) -> tuple[str, int]:
        """Return a function's name, and the position of its parameter list in the source."""

        def address_of(word: int) -> int:
            return scope_info - HEAP_OBJECT_TAG + WORD_BYTES * word

        # V8's indices do not count the first word, which points to the object's map.
        header_words = 1 + self._constants["scopeinfo_idx_first_vars"]
        count_word = 1 + self._constants["scopeinfo_idx_ncontextlocals"]
        local_count = self._heap.word(address_of(count_word)) >> SMI_SHIFT
        name_words = local_count if local_count < _MAX_INLINED_LOCAL_NAMES else 1
        tail_address = address_of(header_words + name_words + local_count)
        tail = _SCOPE_INFO_TAIL.unpack(self._heap.read(tail_address, _SCOPE_INFO_TAIL.size))
        if header_words > _START_POSITION_WORD:
            position = self._heap.word(address_of(_START_POSITION_WORD))
        else:
            position = _first_smi_range_start(tail)
        names = (self._string(word) for word in tail[:_MAX_NAMES_IN_TAIL])
        return next(filter(None, names), ""), position >> SMI_SHIFT

    def _string(self, pointer: int, max_length: int = _MAX_FILE_LENGTH, depth: int = 0) -> str:
        constants, instance_type = self._constants, self._heap.instance_type(pointer)
        if not 0 <= instance_type < constants["FirstNonstringType"] or depth > _MAX_STRING_DEPTH:
            return ""
        representation = instance_type & constants["StringRepresentationMask"]
        if representation == constants["ConsStringTag"]:
            first = self._string(
                self._heap.field(pointer, "ConsString__first"), max_length, depth + 1
            )
            second = self._heap.field(pointer, "ConsString__second")
            return first + self._string(second, max_length - len(first), depth + 1)
        if representation == constants["ThinStringTag"]:
            return self._string(
                self._heap.field(pointer, "ThinString__actual"), max_length, depth + 1
            )
        start = pointer - HEAP_OBJECT_TAG + constants["class_SeqOneByteString__chars"]
        if representation == constants["ExternalStringTag"]:
            if instance_type & _UNCACHED_EXTERNAL_STRING:
                return ""
            start = self._heap.word(start + WORD_BYTES)
        elif representation != constants["SeqStringTag"]:
            return ""
        length = self._heap.field(pointer, "String__length") & 0xFFFFFFFF  # a 32-bit field
        length = min(length, max_length)
        if instance_type & constants["StringEncodingMask"] == constants["OneByteStringTag"]:
            return self._heap.read(start, length).decode("latin-1")
        # `bytes.decode` would import this codec, which the confined sampler may be unable to read.
        return codecs.utf_16_le_decode(self._heap.read(start, 2 * length), "replace")[0]


def _first_smi_range_start(words: tuple[int, ...]) -> int:
    for start, end in pairwise(words):
        are_smis = not (start | end) & HEAP_OBJECT_TAG
        if are_smis and start <= end:
            return start
    return 0


def debugger_constants(program: LoadedProgram) -> dict[str, int]:
    """Return the ``v8dbg_*`` constants, from node or libnode. Raises UnsupportedRuntimeError."""
    constants = {"class_Script__source": 8}  # Node.js 16 lacks this symbol.
    wanted = _CONSTANTS | INLINING_CONSTANTS | VARYING_CONSTANTS
    if (symbols := program.exporter_of("v8dbg_frametype_ExitFrame")) is not None:
        for symbol in symbols.names_with_prefix("v8dbg_"):
            name = _constant_name(symbol)
            if name in wanted and (address := symbols.address_of(symbol)):
                value = program.memory.at(address, 4)
                constants[name] = int.from_bytes(value, "little", signed=True)
    if not constants.keys() >= _CONSTANTS:
        raise UnsupportedRuntimeError("this build of Node.js has no debugger metadata")
    return constants


def _constant_name(symbol: str) -> str:
    """Shorten ``v8dbg_class_Script__name__Object`` to ``class_Script__name``."""
    symbol = symbol.replace("__script_or_debug_info", "__script")  # its name in older versions
    symbol = symbol.replace("DataWrappedShared", "DataShared")  # its name in newer versions
    parts = symbol.removeprefix("v8dbg_").split("__")
    return "__".join(parts[:2]) if parts[0].startswith("class_") else parts[0]


def attach(program: LoadedProgram) -> V8Unwinder:
    """Return an unwinder for a Node.js process. Raises UnsupportedRuntimeError."""
    constants, libuv = debugger_constants(program), program.exporter_of("uv_run")
    uv_run = range(0) if libuv is None else libuv.extent_of("uv_run")
    return V8Unwinder(program.memory, constants, uv_run)
