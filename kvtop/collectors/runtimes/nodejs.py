"""JavaScript functions of a running Node.js, read from its memory.

perf has no names of what V8 compiles, unless Node.js was started for that. The file of Node.js says
where V8's objects have their parts (``v8dbg_*``, made for debuggers). A call of a function of
JavaScript has its frame on the stack, in words of 8 bytes:

    +3   the function, if it is one in C++, such as JSON.parse
     0   the address of the caller's frame, which is further up
    -2   the function

The process is never stopped. The kernel copies the stack of a running thread (`StackSampler`), and
the stack of a sleeping thread is read from /proc.
"""

from __future__ import annotations

import asyncio
import os
import re
import select
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from math import inf
from typing import NamedTuple

from kvtop.collectors.runtimes.base import RuntimeStacks
from kvtop.events import ON_CPU, WALL_CLOCK, Emit, Health, RuntimeSampleBatch, StackSample
from kvtop.linux.procfs import ThreadTimes, proc_text, process_exists, read_mappings, schedstat
from kvtop.linux.stack_sampler import STACK_BYTES, StackCopy, StackSampler
from kvtop.linux.subprocesses import wait_readable
from kvtop.profile.frames import Frame, FrameKind, short_file_name
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.perf_map import has_perf_map
from kvtop.symbols.runtimes import RUNTIMES
from kvtop.util.sanitize import safe_text

_INTERVAL_SECONDS = 0.03
_MAX_CPU_SHARE = 0.04  # of one core, for each process
_MAX_SAMPLED_THREADS = 32
_MAX_CPU_SECONDS_PER_READ = 0.5
"""Forged objects can make one stack take minutes, and kvtop cannot exit during a read."""
_MAX_TEXT = 4 << 20
_MAX_NAMED_LOCALS = 75  # With more, V8 has their names in a table.
_SECONDS_UNTIL_FORGOTTEN = 10.0  # Functions are moved, and others take their place.
_EVENT_LOOP = Frame("uv_run", "node", FrameKind.NATIVE)
_IS_ARM = os.uname().machine == "aarch64"
_EPOLL_SYSCALLS = (22,) if _IS_ARM else (232, 281)  # epoll_wait, epoll_pwait
_EPOLL_EVENT_BYTES = 16 if _IS_ARM else 12
_LIBUV_MAX_EVENTS = 1024
"""The length of the array that uv__io_poll keeps on its stack and passes to epoll."""

Stack = tuple[Frame, ...]


class NodeStacks(RuntimeStacks):
    """Samples Node.js processes that do not write a perf map."""

    name = "node"
    RUNTIME = RUNTIMES["node"]

    async def _follow(self, pid: int, emit: Emit) -> None:
        if await asyncio.to_thread(has_perf_map, pid):
            return
        try:
            memory = await asyncio.to_thread(V8Memory, pid)
            with closing(_ThreadSamplers(pid, memory)) as threads:
                await self._sample_until_exit(pid, threads, emit)
        except OSError as error:
            reason = f"the process cannot be inspected ({error.strerror})"
        except LookupError:
            reason = "this build of Node.js has no debugger metadata"
        else:
            return
        if process_exists(pid):
            self._report(emit, Health.UNAVAILABLE, f"JavaScript names are missing: {reason}.")

    async def _sample_until_exit(self, pid: int, threads: _ThreadSamplers, emit: Emit) -> None:
        polled_at, interval = time.monotonic(), _INTERVAL_SECONDS
        while process_exists(pid):
            await wait_readable(threads.fileno(), max(0.0, polled_at + interval - time.monotonic()))
            now = time.monotonic()
            is_poll_due = now >= polled_at + interval
            stacks, cpu_seconds = await asyncio.to_thread(
                threads.read, now if is_poll_due else None
            )
            samples = []
            for sampled_at, tid, event, frames in stacks:
                seconds = now - polled_at if event == WALL_CLOCK else _INTERVAL_SECONDS
                weight, stack = round(1e9 * seconds), self._stack_id(frames)
                samples.append(StackSample(sampled_at, pid, tid, "node", event, weight, stack))
            if samples:
                emit(RuntimeSampleBatch(tuple(samples)))
            if is_poll_due:
                polled_at, interval = now, max(_INTERVAL_SECONDS, cpu_seconds / _MAX_CPU_SHARE)
            if cpu_seconds > _INTERVAL_SECONDS:
                # The kernel drops the samples that arrive meanwhile.
                await asyncio.sleep(cpu_seconds / _MAX_CPU_SHARE)


class _ThreadStack(NamedTuple):
    time: float
    tid: int
    event: str
    frames: Stack


class _ThreadSamplers:
    """The stack samplers of one process. The descriptor is readable when one has a sample."""

    def __init__(self, pid: int, memory: V8Memory) -> None:
        self._pid = pid
        self._memory = memory
        self._epoll = select.epoll()
        self._samplers: dict[int, StackSampler] = {}
        self._lock = threading.Lock()
        self._last_running: dict[int, Stack] = {}
        self._last_polled: dict[int, tuple[ThreadTimes, Stack]] = {}
        """A thread that has not run since the last poll is still where it was."""

    def fileno(self) -> int:
        return self._epoll.fileno()

    def close(self) -> None:
        with self._lock:
            for sampler in self._samplers.values():
                sampler.close()
            self._samplers.clear()
            self._epoll.close()

    def read(self, poll_time: float | None) -> tuple[list[_ThreadStack], float]:
        """Return the new CPU samples, and the CPU seconds that reading them took.

        With ``poll_time``, every thread also gets a wall-clock sample of that time.
        """
        cpu_before = time.thread_time()
        with self._lock:
            if self._epoll.closed:
                return [], 0.0
            self._memory.cpu_deadline = cpu_before + _MAX_CPU_SECONDS_PER_READ
            stacks = list(self._cpu_samples())
            if poll_time is not None:
                stacks += self._wall_clock_samples(poll_time)
        return stacks, time.thread_time() - cpu_before

    def _cpu_samples(self) -> Iterator[_ThreadStack]:
        hung_up = {fd for fd, events in self._epoll.poll(0) if events & select.EPOLLHUP}
        for tid, sampler in list(self._samplers.items()):
            for copy in sampler.read():
                frames = self._or_event_loop(tid, self._memory.running_stack(copy))
                self._last_running[tid] = frames
                if frames:
                    yield _ThreadStack(copy.time, tid, ON_CPU, frames)
            if sampler.fileno() in hung_up:
                self._epoll.unregister(sampler)
                self._samplers.pop(tid).close()
                self._last_running.pop(tid, None)

    def _wall_clock_samples(self, now: float) -> Iterator[_ThreadStack]:
        before, self._last_polled = self._last_polled, {}
        for tid, times in sorted(schedstat(self._pid).items())[:_MAX_SAMPLED_THREADS]:
            self._start_sampler(tid)
            times_before, frames = before.get(tid, (None, ()))
            if times != times_before:
                sleeping = self._memory.sleeping_stack(tid)
                frames = self._last_running.get(tid, ()) if sleeping is None else sleeping
            self._last_polled[tid] = times, frames
            if frames := self._or_event_loop(tid, frames):
                yield _ThreadStack(now, tid, WALL_CLOCK, frames)

    def _start_sampler(self, tid: int) -> None:
        if tid in self._samplers:
            return
        try:
            self._samplers[tid] = StackSampler(tid, _INTERVAL_SECONDS)
        except OSError:
            # Another thread may just have exited, or may exceed this user's locked memory.
            if tid == self._pid:
                raise
            return
        self._epoll.register(self._samplers[tid], select.EPOLLIN)

    def _or_event_loop(self, tid: int, frames: Stack) -> Stack:
        """Return the event loop for a main thread that is outside of JavaScript."""
        return (_EVENT_LOOP,) if tid == self._pid and not frames else frames


class _OutOfTimeError(Exception):
    """`V8Memory.cpu_deadline` has passed."""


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
        self.cpu_deadline = inf
        """The `time.thread_time` after which a stack with a new function is returned empty."""

    def __del__(self) -> None:
        if hasattr(self, "_memory"):
            os.close(self._memory)

    def running_stack(self, copy: StackCopy) -> Stack:
        """Return the JavaScript functions in a copy of a running thread's stack, the root first."""
        frame = copy.frame_pointer
        points_into_stack = 0 <= copy.second_argument - copy.stack_pointer < len(copy.stack)
        if points_into_stack and copy.third_argument == _LIBUV_MAX_EVENTS:
            frame = _end_of_events(copy.second_argument, copy.third_argument)
        return self._stack(copy.stack_pointer, frame, copy.stack)

    def sleeping_stack(self, tid: int) -> Stack | None:
        """Return the JavaScript functions of a sleeping thread, the root first; None if it runs."""
        # The system call's number, its six arguments, the stack pointer and the program counter.
        state = proc_text(f"{self._pid}/task/{tid}/syscall").split()
        if state == ["running"]:
            return None
        if len(state) != 9:
            return ()
        events, count, stack_pointer = (int(state[index], 16) for index in (2, 3, 7))
        frame = _end_of_events(events, count) if int(state[0]) in _EPOLL_SYSCALLS else 0
        try:
            stack = os.pread(self._memory, STACK_BYTES, stack_pointer)
        except (OSError, OverflowError):
            return ()
        return self._stack(stack_pointer, frame, stack)

    def _stack(self, start: int, frame: int, stack: bytes) -> Stack:
        if time.monotonic() > self._forget_at:
            self._functions.clear()
            self._forget_at = time.monotonic() + _SECONDS_UNTIL_FORGOTTEN
        whole_words = stack[: len(stack) - len(stack) % 8]
        try:
            return tuple(self._frames(start, frame, whole_words)[::-1])
        except _OutOfTimeError:
            return ()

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
        if len(stack) < STACK_BYTES and not comes_from_cpp:
            del found[certain:]  # Node.js is in C++ and has not called JavaScript.
        return found

    def _function(self, pointer: int) -> Frame | None:
        """Return the function that an object is; None if it is something else."""
        if pointer & 3 != 1:
            return None
        try:
            shared = self._part(pointer, "JSFunction__shared")
            if shared not in self._functions:
                if time.thread_time() > self.cpu_deadline:
                    raise _OutOfTimeError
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
            return Frame(safe_text(name), "node", FrameKind.NATIVE, "node:v8")
        file = safe_text(self._text(self._part(script, "Script__name")))
        file = file.removeprefix("file://")
        source = self._text(self._part(script, "Script__source"))
        line = source.count("\n", 0, offset) + 1
        return Frame(
            safe_text(name) or "(anonymous)", short_file_name(file), FrameKind.NATIVE, file, line
        )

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


def _end_of_events(address: int, count: int) -> int:
    """Return the end of libuv's event array, which still holds the frames of earlier calls."""
    return address + _EPOLL_EVENT_BYTES * count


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
