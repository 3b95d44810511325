"""Finds out whether a blocked thread is inside ``queue.SimpleQueue.get``.

That method is written in C, so it has no frame, and it makes the same system call as a lock. But
during a call, the method is on the caller's value stack, where the result then overwrites it.
"""

from __future__ import annotations

from kvtop.linux.procfs import Memory
from kvtop.runtimes.interface import Location
from kvtop.runtimes.python.interpreter import Interpreter
from kvtop.runtimes.python.stack_reader import RawFrame
from kvtop.runtimes.python.value_stacks import ValueStacks

SIMPLE_QUEUE_GET = Location("SimpleQueue.get", "<built-in>/queue.py", 0)

_FIRST_VERSION = 3, 7
_FOR_ITER_OPCODES = {(3, 11): 93, (3, 12): 93, (3, 13): 72, (3, 14): 70, (3, 15): 68}
_ITERATOR_CALLABLE = 0  # the first member in iterobject.c


class SimpleQueueCalls:
    """Detects calls to ``SimpleQueue.get`` in a process.

    An invalid pointer gives a wrong result, but never raises an error.
    """

    def __init__(self, memory: Memory, interpreter: Interpreter) -> None:
        self._memory = memory
        self._version = interpreter.version
        self._values = ValueStacks(memory, interpreter)

    def is_in_get(self, frame: RawFrame) -> bool:
        """Return whether a blocked thread's innermost frame is calling ``SimpleQueue.get``."""
        if self._version < _FIRST_VERSION:
            return False
        address, code, instruction = frame
        values = self._values.slots(address, code)
        return any(
            self._calls_get(value, self._may_be_callable(values, slot), instruction)
            for slot, value in enumerate(values)
            if value
        )

    def _may_be_callable(self, values: list[int], slot: int) -> bool:
        """Return whether a value stack slot has the adjacent null that marks an active call."""
        if self._version < (3, 11):
            return True
        neighbor = slot - 1 if self._version < (3, 13) else slot + 1
        return 0 <= neighbor < len(values) and not values[neighbor]

    def _calls_get(self, value: int, may_be_callable: bool, instruction: int) -> bool:
        kind = self._values.type_name(value)
        if kind == b"callable_iterator":  # for job in iter(jobs.get, None)
            if self._memory.number(instruction, 1) != _FOR_ITER_OPCODES.get(self._version):
                return False
            value = self._values.member(value, _ITERATOR_CALLABLE)
        elif kind != b"method_descriptor" and not may_be_callable:
            return False
        return self._values.builtin_name(value) == b"_queue.SimpleQueue.get"
