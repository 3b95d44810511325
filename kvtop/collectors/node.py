"""JavaScript functions of a running Node.js, read from its memory: what py-spy does for Python.

perf has no names of what V8 compiles, unless Node.js was started for that. The file of Node.js says
where V8's objects have their parts (``v8dbg_*``, made for debuggers). A call of a function of
JavaScript has its frame on the stack, in words of 8 bytes:

    +3   the function, if it is one in C++, such as JSON.parse
     0   the address of the caller's frame, which is further up
    -2   the function
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import re
import struct
import time
from contextlib import suppress
from itertools import pairwise

from kvtop.collectors.runtime_stacks import RuntimeStacks
from kvtop.collectors.symbols.elf import ElfFile, read_object
from kvtop.collectors.symbols.perf_map import find_map
from kvtop.collectors.symbols.runtimes import RUNTIMES
from kvtop.events import Emit, SpiedBatch, StackSample
from kvtop.linux.procfs import ThreadTimes, proc_text, read_mappings, schedstat
from kvtop.profile.frames import Frame, Kind, short_source
from kvtop.profile.text import safe_text

_MAX_STACK, _MAX_TEXT = 32 << 10, 4 << 20
_MAX_NAMED_LOCALS = 75  # With more, V8 has their names in a table.
_SECONDS_UNTIL_FORGOTTEN = 10.0  # Functions are moved, and others take their place.
_EVENT_LOOP = Frame("uv_run", "node", Kind.NATIVE)
_SEIZE, _INTERRUPT, _DETACH, _GET_REGISTERS = 0x4206, 0x4207, 17, 0x4204
_GENERAL_REGISTERS, _ALL_THREADS = 1, 0x40000000
_IS_ARM = os.uname().machine == "aarch64"
_REGISTERS = (8, 1, 2, 31, 29) if _IS_ARM else (15, 13, 12, 19, 4)
"""Places of the system call, its second and third argument, and the pointers to stack and frame."""
_POLLS, _EVENT_SIZE = ((22,), 16) if _IS_ARM else ((232, 281), 12)
"""epoll_wait and epoll_pwait, which write events of so many bytes."""
_libc = ctypes.CDLL(None, use_errno=True)
_libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]


class NodeStacks(RuntimeStacks):
    name = "node"
    RUNTIME = RUNTIMES["node"]

    async def _follow(self, pid: int, emit: Emit) -> None:
        """Look until the process ends; not at all if it tells perf its names."""
        if find_map(pid) is not None:
            return
        with suppress(OSError, LookupError):  # it is another user's, or has other names
            memory = await asyncio.to_thread(V8Memory, pid)
            seen: dict[int, tuple[ThreadTimes, tuple[Frame, ...]]] = {}
            while times := schedstat(pid):
                began, samples = time.monotonic(), list[StackSample]()
                for tid, now in times.items():
                    before, frames = seen.get(tid, (ThreadTimes(), ()))
                    runs = False
                    if now != before:
                        runs, frames = await asyncio.to_thread(memory.look, tid)
                        seen[tid] = now, frames
                    if tid == pid and not frames:
                        frames = (_EVENT_LOOP,)
                    if frames:
                        samples += self._samples(began, pid, tid, "node", frames, runs)
                emit(SpiedBatch(tuple(samples)))
                await self._pause(pid, time.monotonic() - began)


class V8Memory:
    """Reads the stacks of one process."""

    def __init__(self, pid: int) -> None:
        """Raises OSError if the process cannot be read, LookupError if its V8 has no such data."""
        self._pid = pid
        files = {one.file for one in read_mappings(pid) if re.search(r"node[\d.so]*$", one.file)}
        known = (read_object(pid, file, _constants) or {} for file in files)
        self._v8 = max(known, key=len, default={})
        self._memory = os.open(f"/proc/{pid}/mem", os.O_RDONLY | os.O_CLOEXEC)
        # The word below the frame pointer marks calls from JavaScript to C++, and back.
        self._exits = {2 * self._v8[f"frametype_{one}Frame"] for one in ("Exit", "BuiltinExit")}
        self._entries = {
            2 * self._v8[f"frametype_{one}Frame"] for one in ("Entry", "ConstructEntry")
        }
        self._functions: dict[int, Frame | None] = {}
        self._forget_at = 0.0

    def __del__(self) -> None:
        if hasattr(self, "_memory"):
            os.close(self._memory)

    def look(self, tid: int) -> tuple[bool, tuple[Frame, ...]]:
        """Return whether a thread runs, and its functions of JavaScript, the root first."""
        if time.monotonic() > self._forget_at:
            self._functions.clear()
            self._forget_at = time.monotonic() + _SECONDS_UNTIL_FORGOTTEN
        state = proc_text(f"{self._pid}/task/{tid}/syscall").split()
        runs = state == ["running"]
        if runs:
            try:
                (call, events, count, start, frame), stack = self._stop(tid)
            except ProcessLookupError:
                return False, ()
        elif len(state) == 9:  # the system call, its arguments, two pointers
            call, frame = int(state[0]), 0
            events, count, start = (int(state[at], 16) for at in (2, 3, 7))
            stack = os.pread(self._memory, _MAX_STACK, start)
        else:
            return False, ()
        if call in _POLLS:
            # libuv has its events on the stack, and what was there before is still in them.
            frame = events + _EVENT_SIZE * count
        return runs, tuple(self._frames(start, frame, stack)[::-1])

    def _stop(self, tid: int) -> tuple[list[int], bytes]:
        """Stop a thread that runs for a moment; return its ``_REGISTERS`` and its stack."""
        if _libc.ptrace(_SEIZE, tid, None, None):
            raise OSError(ctypes.get_errno(), "ptrace")
        _libc.ptrace(_INTERRUPT, tid, None, None)
        os.waitpid(tid, _ALL_THREADS)
        values = (ctypes.c_uint64 * 64)()
        place = (ctypes.c_size_t * 2)(ctypes.addressof(values), ctypes.sizeof(values))
        _libc.ptrace(_GET_REGISTERS, tid, _GENERAL_REGISTERS, place)
        registers = [values[at] for at in _REGISTERS]
        stack = os.pread(self._memory, _MAX_STACK, registers[3])
        _libc.ptrace(_DETACH, tid, None, None)
        return registers, stack

    def _frames(self, start: int, frame: int, stack: bytes) -> list[Frame]:
        """Return the functions on a stack that begins at ``start``, the innermost first.

        ``frame`` is the address of the innermost frame if that is known. Calls of C++ have none, so
        that the next one of JavaScript has to be found.
        """
        words, end = memoryview(stack).cast("Q"), start + len(stack)
        next_at = max(2, (frame - start) // 8) if start <= frame < end else 2
        parts = enumerate(words[next_at:-3], next_at)
        leads_on = [at for at, word in parts if start < word < end]
        found: list[Frame] = []
        certain, comes_from_cpp = 0, False
        for at in leads_on:
            is_exit = words[at - 1] in self._exits
            if is_exit and not comes_from_cpp:
                del found[certain:]  # This one is in C++: calls that have ended left the others.
            elif at < next_at:
                continue
            # The mark of a frame, or the context of a function.
            is_function = words[at - 1] & 1
            function = self._function(words[at - 2] if is_function else words[at + 3] * is_exit)
            if function is not None:
                found.append(function)
            elif not is_exit and at != next_at:
                continue
            next_at = max(at + 1, (words[at] - start) // 8)
            comes_from_cpp = words[next_at - 1] in self._entries
            if is_exit or comes_from_cpp:
                certain = len(found)
        if len(stack) < _MAX_STACK and not comes_from_cpp:
            del found[certain:]  # Node.js is in C++ and has not called JavaScript.
        return found

    def _function(self, pointer: int) -> Frame | None:
        """Return the function that an object is; None if it is something else."""
        if pointer & 3 != 1:
            return None
        try:
            shared = self._part(pointer, "JSFunction__shared")
            if shared not in self._functions:
                self._functions[shared] = self._describe(shared)
            return self._functions[shared]
        except (OSError, OverflowError, struct.error):
            return None

    def _describe(self, shared: int) -> Frame | None:
        if self._type(shared) != self._v8["type_SharedFunctionInfo"]:
            return None
        name, offset = self._name(self._part(shared, "SharedFunctionInfo__name_or_scope_info"))
        script = self._part(shared, "SharedFunctionInfo__script")
        if self._type(script) != self._v8["type_Script"]:
            return Frame(safe_text(name), "node", Kind.NATIVE, "node:v8")
        file = safe_text(self._text(self._part(script, "Script__name")))
        file = file.removeprefix("file://")
        source = self._text(self._part(script, "Script__source"))
        line = source.count("\n", 0, offset) + 1
        return Frame(safe_text(name) or "(anonymous)", short_source(file), Kind.NATIVE, file, line)

    def _name(self, info: int) -> tuple[str, int]:
        """Return a function's name, and where in the source its arguments begin."""
        if self._type(info) != self._v8["type_ScopeInfo"]:
            return self._text(info), 0
        head = 1 + self._v8["scopeinfo_idx_first_vars"]
        count = self._word(info - 1 + 8 * (1 + self._v8["scopeinfo_idx_ncontextlocals"])) >> 32
        variables = 2 * count if count < _MAX_NAMED_LOCALS else 1 + count
        # Behind the variables are names, then two numbers: where the function begins and ends.
        parts = struct.unpack("9Q", os.pread(self._memory, 72, info - 1 + 8 * (head + variables)))
        begin = next((a for a, b in pairwise(parts) if not (a | b) & 1 and a <= b), 0)
        if head > 4:  # since V8 13 the numbers are in front
            begin = self._word(info - 1 + 32)
        return next(filter(None, map(self._text, parts[:3])), ""), begin >> 32

    def _text(self, pointer: int, depth: int = 0) -> str:
        """Return a text of JavaScript, '' for other objects."""
        v8, kind = self._v8, self._type(pointer)
        if not 0 <= kind < v8["FirstNonstringType"] or depth > 4:
            return ""
        form = kind & v8["StringRepresentationMask"]
        if form == v8["ConsStringTag"]:
            parts = "ConsString__first", "ConsString__second"
            return "".join(self._text(self._part(pointer, part), depth + 1) for part in parts)
        if form == v8["ThinStringTag"]:
            return self._text(self._part(pointer, "ThinString__actual"), depth + 1)
        if form != v8["SeqStringTag"]:
            return ""
        length = self._part(pointer, "String__length") & 0xFFFFFFFF
        is_wide = kind & v8["StringEncodingMask"] != v8["OneByteStringTag"]
        begin = pointer - 1 + v8["class_SeqOneByteString__chars"]
        data = os.pread(self._memory, min(_MAX_TEXT, length << is_wide), begin)
        return data.decode("utf-16-le" if is_wide else "latin-1", "replace")

    def _type(self, pointer: int) -> int:
        """Return the number that V8 has for the type of an object, -1 for a small number."""
        if not pointer & 1:
            return -1
        return self._part(self._word(pointer - 1), "Map__instance_type") & 0xFFFF

    def _part(self, pointer: int, name: str) -> int:
        return self._word(pointer - 1 + self._v8[f"class_{name}"])

    def _word(self, address: int) -> int:
        return int(struct.unpack("Q", os.pread(self._memory, 8, address))[0])


def _constants(elf: ElfFile) -> dict[str, int]:
    """Return the numbers that V8 has for debuggers, by name."""
    data = elf.section(".data")
    if data is None:
        return {}
    content = elf.read(data)
    constants = {"class_Script__source": 8}  # Node.js 16 does not tell it
    for symbol, address in elf.variables(b"v8dbg_"):
        at = address - data.address
        # Zeros are not in the file.
        number = content[at : at + 4] if at >= 0 else b""
        # Of ``v8dbg_class_Script__name__Object`` the type differs between versions.
        kind, *parts = symbol.removeprefix("v8dbg_").split("__")
        name = "__".join((kind, *(parts[:1] if kind.startswith("class_") else ())))
        constants[name] = int.from_bytes(number, "little", signed=True)
    for script in "script", "script_or_debug_info":
        if place := constants.get(f"class_SharedFunctionInfo__{script}"):
            constants["class_SharedFunctionInfo__script"] = place
    return constants
