"""Finds HotSpot's record of a thread (javaThread.hpp)."""

from __future__ import annotations

from array import array
from contextlib import suppress
from typing import NamedTuple

from kvtop.collectors.runtimes.hotspot.vm import WORD, Vm
from kvtop.collectors.runtimes.interface import InconsistentReadError

_MAX_THREADS = 8000
_MAX_REMEMBERED_MISSES = 1000


class JavaThread(NamedTuple):
    """A thread's state at one moment."""

    anchor: bytes
    """A copy of its ``JavaFrameAnchor``: the last Java frame, while it runs other code."""
    is_in_java: bool
    waits_for_monitor: bool
    stack_end: int


class JavaThreads:
    """The threads that can run Java code. The garbage collector's are not among them."""

    def __init__(self, vm: Vm) -> None:
        self._vm = vm
        self._addresses: dict[int, int] = {}
        """By TID."""
        self._listed = b""
        self._misses: set[int] = set()
        """The TIDs that were not found since the JVM's list last changed."""

    def read(self, tid: int) -> JavaThread | None:
        """Return None if the JVM does not list the thread."""
        vm, address = self._vm, self._find(tid)
        if not address:
            return None
        state = vm.field(address, "JavaThread._thread_state", 4)
        return JavaThread(
            vm.read(address + vm.offsets["JavaThread._anchor"], 3 * WORD),
            state == vm.constants["_thread_in_Java"],
            bool(vm.field(address, "JavaThread._current_pending_monitor")),
            vm.field(address, "JavaThread._stack_base"),
        )

    def _find(self, tid: int) -> int:
        # A new thread often gets the address of one that has ended.
        if tid in self._addresses and self._tid_of(self._addresses[tid]) == tid:
            return self._addresses[tid]
        listed = self._read_list()
        if listed != self._listed or len(self._misses) > _MAX_REMEMBERED_MISSES:
            self._listed = listed
            self._misses.clear()
        if tid in self._misses:
            return 0
        if len(self._addresses) > 2 * _MAX_THREADS:
            self._addresses.clear()
        for address in reversed(memoryview(listed).cast("Q")):  # The newest is the last.
            found = self._tid_of(address)
            self._addresses[found] = address
            if found == tid:
                return address
        self._addresses.pop(tid, None)
        self._misses.add(tid)
        return 0

    def _read_list(self) -> bytes:
        vm = self._vm
        if "Threads._thread_list" in vm.offsets:  # JDK 11 links them, the newest first.
            addresses, address = array("Q"), vm.static("Threads._thread_list")
            while address and len(addresses) < _MAX_THREADS:
                addresses.append(address)
                address = vm.field(address, "JavaThread._next")
            return addresses[::-1].tobytes()
        threads = vm.static("ThreadsSMRSupport._java_thread_list")
        count = min(vm.field(threads, "ThreadsList._length", 4), _MAX_THREADS)
        return vm.read(vm.field(threads, "ThreadsList._threads"), WORD * count)

    def _tid_of(self, address: int) -> int:
        """Return 0 if the thread has ended."""
        with suppress(InconsistentReadError):
            os_thread = self._vm.field(address, "Thread._osthread")
            return self._vm.field(os_thread, "OSThread._thread_id", 4)
        return 0
