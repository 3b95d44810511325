"""Finds out whether a blocked thread is inside ``queue.SimpleQueue.get``.

That method is written in C, so it has no frame, and it makes the same system call as a lock. But
during a call, the method is on the caller's value stack, where the result then overwrites it.
Sources: CPython's descrobject.h, methodobject.h, iterobject.c and pycore_frame.h.
"""

from __future__ import annotations

from kvtop.collectors.runtimes.interface import Location
from kvtop.collectors.runtimes.python.interpreter import Interpreter
from kvtop.collectors.runtimes.python.stack_reader import POINTER_TAG_BITS, RawFrame
from kvtop.linux.procfs import Memory

SIMPLE_QUEUE_GET = Location("SimpleQueue.get", "<built-in>/queue.py", 0)

_FIRST_VERSION = 3, 7
_MAX_VALUES = 12
"""Each enclosing loop, ``with`` block and call takes one or two."""
_MAX_NAME_BYTES = 32
_WORD_BYTES, _INT_BYTES = 8, 4
_VALUE_STACK_IN_FRAME_OBJECT = 64  # f_valuestack, before 3.11
_FOR_ITER_OPCODES = {(3, 11): 93, (3, 12): 93, (3, 13): 72}
# Members, as indices of the words after an object's header.
_TYPE_NAME = 1
_DESCRIPTOR_TYPE, _DESCRIPTOR_DEFINITION = 0, 3
_METHOD_DEFINITION, _METHOD_SELF = 0, 1
_ITERATOR_CALLABLE = 0


class SimpleQueueCalls:
    """Inspects the frames of one process. Forged or stale pointers only give a wrong answer."""

    def __init__(self, memory: Memory, interpreter: Interpreter) -> None:
        self._memory = memory
        self._version = interpreter.version
        self._layout = interpreter.layout

    def is_in_get(self, frame: RawFrame) -> bool:
        """Return whether the innermost frame of a blocked thread is calling that method."""
        if self._version < _FIRST_VERSION:
            return False
        address, code, instruction = frame
        values = [value & ~POINTER_TAG_BITS for value in self._value_stack(address, code)]
        return any(
            self._calls_get(value, self._may_be_callable(values, slot), instruction)
            for slot, value in enumerate(values)
            if value
        )

    def _value_stack(self, frame: int, code: int) -> list[int]:
        """Return all slots, because a running frame does not store how many are in use."""
        layout, memory = self._layout, self._memory
        if layout.frame_owner is None:
            size = memory.number(code + layout.code_flags - _INT_BYTES, _INT_BYTES)
            start = memory.number(frame + _VALUE_STACK_IN_FRAME_OBJECT)
        else:
            # co_stacksize and co_nlocalsplus surround co_firstlineno.
            size = memory.number(code + layout.code_first_line - _INT_BYTES, _INT_BYTES)
            variables = memory.number(code + layout.code_first_line + _INT_BYTES, _INT_BYTES)
            start = frame + layout.frame_variables + _WORD_BYTES * variables
        return memory.words(start, min(size, _MAX_VALUES))

    def _may_be_callable(self, values: list[int], slot: int) -> bool:
        """Tell a bound method that is being called from a stale one, by the null next to it."""
        if self._version < (3, 11):
            return True
        neighbor = slot - 1 if self._version < (3, 13) else slot + 1
        return 0 <= neighbor < len(values) and not values[neighbor]

    def _calls_get(self, value: int, may_be_callable: bool, instruction: int) -> bool:
        match self._name(self._member(self._type_of(value), _TYPE_NAME)):
            case b"method_descriptor":
                owner = self._member(value, _DESCRIPTOR_TYPE)
                return self._is_get(owner, self._member(value, _DESCRIPTOR_DEFINITION))
            case b"builtin_method" | b"builtin_function_or_method":
                return may_be_callable and self._is_bound_get(value)
            case b"callable_iterator":  # for job in iter(jobs.get, None)
                if self._memory.number(instruction, 1) == _FOR_ITER_OPCODES.get(self._version):
                    return self._is_bound_get(self._member(value, _ITERATOR_CALLABLE))
        return False

    def _is_bound_get(self, method: int) -> bool:
        owner = self._type_of(self._member(method, _METHOD_SELF))
        return self._is_get(owner, self._member(method, _METHOD_DEFINITION))

    def _is_get(self, owner: int, definition: int) -> bool:
        if self._name(self._member(owner, _TYPE_NAME)) != b"_queue.SimpleQueue":
            return False
        return self._name(self._memory.number(definition)) == b"get"

    def _type_of(self, instance: int) -> int:
        return self._memory.number(instance + self._layout.object_type)

    def _member(self, instance: int, index: int) -> int:
        return self._memory.number(instance + self._layout.object_size + _WORD_BYTES * index)

    def _name(self, address: int) -> bytes:
        return self._memory.at(address, _MAX_NAME_BYTES).partition(b"\0")[0]
