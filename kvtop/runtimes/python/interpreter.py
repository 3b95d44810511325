"""Finds CPython in a process: its version, its struct offsets and its global variables.

Everything comes from the process's memory map and memory. No file of the target is opened.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from kvtop.linux.procfs import Memory
from kvtop.runtimes.interface import LoadedProgram, UnsupportedRuntimeError
from kvtop.runtimes.python.layout_table import LAYOUT_TABLE

Version = tuple[int, int]

_DEBUG_OFFSETS_COOKIE = b"xdebugpy"
_FREE_THREADED_FLAG_OFFSET = 16  # in _Py_DebugOffsets, after the cookie and the version
_ALPHA_AND_BETA = 0xA, 0xB  # release levels, in the upper half of Py_Version's lowest byte
_MAX_STRUCT_OFFSET = 1 << 20  # The largest struct, PyInterpreterState, has about 220 KB.
_MAX_HEADER_OFFSET = 1024  # for thread states, frames and code objects, which are read as a whole

_NEW_SYMBOL_BY_VERSION = {
    (3, 10): "Py_NewRef",
    (3, 9): "PyFrame_GetCode",
    (3, 8): "PyConfig_Clear",
    (3, 7): "_PyRuntime",
    (3, 6): "PyOS_FSPath",
    (3, 5): "PyCoro_Type",
    (3, 0): "PyBytes_Type",
    (2, 7): "PyCapsule_Type",
}
"""A symbol that each version introduced. It identifies versions before 3.11, which lack
``Py_Version``."""

_LOAD_RIP_RELATIVE = re.compile(rb"\x48\x8b\x05(.{4})", re.DOTALL)  # x86-64: mov rax, [rip + N]
_LOAD_ARGUMENT = re.compile(rb"\x48\x8b[\x05\x3d](.{4})", re.DOTALL)  # the same, or into rdi
_SEMAPHORE_BYTES = 32
_ACCESSOR_BYTES = 16
_LEGACY_ENCODING = re.compile(rb"(?:ascii|gb|big5|euc|shift|iso8859|koi8|cp|tis)[\w-]*(?=\0)")
"""Matches the file system encodings from which kvtop converts the target's file names. Only locale
codecs are allowed, because the target supplies the name and some other codecs are slow.
"""
_MAX_ENCODING_BYTES = 16


class Layout(NamedTuple):
    """Byte offsets in CPython's structs, named STRUCT_MEMBER; None if the version lacks the member.

    A name that ends in ``_bit`` is the number of a bit field's lowest bit within its struct.
    """

    # _PyRuntimeState (3.7 and newer) and PyInterpreterState
    interpreter_next: int
    interpreter_threads: int
    # PyThreadState
    thread_next: int
    thread_pthread: int
    thread_frame: int
    """Offset of the thread state's pointer to its innermost frame (in 3.11 and 3.12, to its
    _PyCFrame)."""
    # _PyInterpreterFrame since 3.11, PyFrameObject before
    frame_previous: int
    frame_code: int
    frame_instruction: int
    """Offset of a frame's current instruction: a pointer since 3.11, a 32-bit index before."""
    # PyCodeObject
    code_name: int
    code_file: int
    code_first_line: int
    code_flags: int
    code_line_table: int
    # PyVarObject and PyBytesObject
    object_type: int
    object_size: int
    bytes_data: int
    # PyASCIIObject and PyCompactUnicodeObject; Python 2 has its names in byte strings.
    string_length: int = 0
    string_kind_bit: int = 0
    string_compact_bit: int = 0
    string_ascii_bit: int = 0
    string_ascii_data: int = 0
    string_compact_data: int = 0

    runtime_interpreters: int | None = None
    thread_native_id: int | None = None
    cframe_frame: int | None = None
    frame_owner: int | None = None
    code_bytecode: int | None = None
    code_thread_copies: int | None = None
    """Offset of a code object's pointer to its per-thread bytecode copies, in free-threaded
    builds."""

    @property
    def frame_variables(self) -> int:
        """The offset of a frame's arguments and local variables, since Python 3.11."""
        assert self.frame_owner is not None
        return 8 * (self.frame_owner // 8 + 1)


class Interpreter(NamedTuple):
    """The version, layout and key addresses of CPython in one process.

    An address is 0 if the version has no such variable.
    """

    version: Version
    layout: Layout
    first_interpreter_pointer: int
    code_type: int
    coroutine_type: int
    gil_addresses: range
    """The addresses of the interpreter's own state, which contains the GIL but none of the
    program's locks."""
    gil_pointer: int
    """Address of Python 2's pointer to its GIL, which is allocated when the first thread starts."""
    file_encoding_pointer: int
    """Address of ``Py_FileSystemDefaultEncoding``, which names the codec for file names."""

    def path_of(self, memory: Memory, file: str) -> str:
        """Convert a ``co_filename`` from the target's file system encoding to kvtop's."""
        if file.isascii() or self.version < (3, 0):  # Python 2 keeps the bytes.
            return file
        name = memory.at(memory.number(self.file_encoding_pointer), _MAX_ENCODING_BYTES)
        encoding = _LEGACY_ENCODING.match(name)
        with suppress(UnicodeError, LookupError):  # The target may name any codec.
            if encoding:
                return os.fsdecode(file.encode(encoding[0].decode(), "surrogateescape"))
        return file

    def find_gil(self, memory: Memory) -> range:
        """Return the address range that contains the GIL's futexes."""
        if not self.gil_pointer:
            return self.gil_addresses
        semaphore = memory.number(self.gil_pointer)
        return range(semaphore, semaphore + _SEMAPHORE_BYTES)


def find_interpreter(program: LoadedProgram) -> Interpreter | None:
    """Return the CPython interpreter in a process, or None. Raises UnsupportedRuntimeError."""
    memory, library = program.memory, program.exporter_of("Py_Initialize")
    if library is None:
        return None
    # The executable comes first: it has its own copy of each variable of libpython that it uses.
    objects = next(program.objects()), library

    def address_of(name: str) -> int:
        return next(filter(None, (symbols.address_of(name) for symbols in objects)), 0)

    code_type = address_of("PyCode_Type")
    if not code_type:
        return None
    version = _read_version(memory, address_of)
    runtime = address_of("_PyRuntime")
    is_preview = memory.number(address_of("Py_Version"), 1) >> 4 in _ALPHA_AND_BETA
    layout = _read_layout(memory, version, runtime, is_preview)
    if layout.runtime_interpreters is None:
        first_interpreter = _variable_returned_by(memory, address_of("PyInterpreterState_Head"))
    else:
        first_interpreter = runtime + layout.runtime_interpreters
    coroutine_type = address_of("PyCoro_Type")
    # Before 3.7, the GIL is among the static variables.
    extents = (symbols.extent_of("_PyRuntime") for symbols in objects)
    gil_addresses, gil_pointer = next(filter(None, extents), library.variables), 0
    if version == (2, 7):
        gil_pointer = _variable_loaded_by(memory, address_of("PyEval_ReleaseLock"), _LOAD_ARGUMENT)
    return Interpreter(
        version,
        layout,
        first_interpreter,
        code_type,
        coroutine_type,
        gil_addresses,
        gil_pointer,
        address_of("Py_FileSystemDefaultEncoding"),
    )


def _read_version(memory: Memory, address_of: Callable[[str], int]) -> Version:
    if address := address_of("Py_Version"):
        return memory.number(address + 3, 1), memory.number(address + 2, 1)
    for version, symbol in _NEW_SYMBOL_BY_VERSION.items():
        if address_of(symbol):
            return version
    raise UnsupportedRuntimeError("Python before 2.7 is not supported")


def _read_layout(memory: Memory, version: Version, runtime: int, is_preview: bool) -> Layout:
    if version == (3, 0):
        raise UnsupportedRuntimeError("Python 3.0 to 3.4 is not supported")
    name = "{}.{}".format(*version)
    publishes_offsets = memory.at(runtime, len(_DEBUG_OFFSETS_COOKIE)) == _DEBUG_OFFSETS_COOKIE
    if publishes_offsets and memory.number(runtime + _FREE_THREADED_FLAG_OFFSET):
        name += "t"
    if name not in LAYOUT_TABLE:
        raise UnsupportedRuntimeError(f"this version of kvtop does not support Python {name}")
    if is_preview and not publishes_offsets:  # Structs change until the first release candidate.
        raise UnsupportedRuntimeError(f"previews of Python {name} are not supported")
    row = LAYOUT_TABLE[name]
    offsets = {member: row[member] for member in Layout._fields if member in row}
    for member in offsets:
        if publishes_offsets and f"debug_{member}" in row:
            offsets[member] = memory.number(runtime + row[f"debug_{member}"])
        is_in_large_struct = member.startswith(("runtime_", "interpreter_"))
        if offsets[member] > (_MAX_STRUCT_OFFSET if is_in_large_struct else _MAX_HEADER_OFFSET):
            raise UnsupportedRuntimeError(f"this build of Python {name} has an unknown layout")
    return Layout(**offsets)


def _variable_returned_by(memory: Memory, function: int) -> int:
    if variable := _variable_loaded_by(memory, function, _LOAD_RIP_RELATIVE):
        return variable
    raise UnsupportedRuntimeError("Python before 3.7 is supported on x86-64 only")


def _variable_loaded_by(memory: Memory, function: int, instruction: re.Pattern[bytes]) -> int:
    load = instruction.search(memory.at(function, _ACCESSOR_BYTES))
    if load is None:
        return 0
    return function + load.end() + int.from_bytes(load[1], "little", signed=True)
