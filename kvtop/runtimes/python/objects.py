"""Reads the type, the size and the references of objects in another Python process.

The offsets are those of 64-bit CPython with the GIL (Include/cpython/object.h and its neighbors).
An object may be freed or forged at any time, so whatever does not look like one is skipped.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from kvtop.linux.procfs import Memory
from kvtop.runtimes.python.interpreter import Interpreter

_SHARED_KEYS = {(3, 11): 872, (3, 12): 880, (3, 13): 880, (3, 14): 880, (3, 15): 888}
"""The offset of ``ht_cached_keys`` in a class, by version."""
VERSIONS = _SHARED_KEYS.keys()
DICT, LIST, TUPLE, SET, DEQUE = "dict", "list", "tuple", "set", "collections.deque"
LRU_CACHE = "functools._lru_cache_wrapper"
CONTAINERS = DICT, LIST, TUPLE, SET, DEQUE, LRU_CACHE
WRAPPERS = "function", "staticmethod", "classmethod", "cell"
"""Types whose contents, such as a decorator's cache, are reported under the name of the variable
that holds the wrapper."""
WITH_DATA_AS_ATTRIBUTES = DICT, "types.SimpleNamespace"
"""Types whose attribute names may be user data, because programs fill them from JSON."""
WEAK_REFERENCE = "weakref.ReferenceType"
_BUILTINS = (
    *CONTAINERS,
    *WRAPPERS,
    *WITH_DATA_AS_ATTRIBUTES,
    WEAK_REFERENCE,
    "str",
    "bytearray",
    "module",
    "type",
)
_WITH_FRAME = "generator", "coroutine", "async_generator", "frame"
"""Variable-size types that have a pointer in place of ``ob_size``, so it must not be read as a
length.
"""

MAX_NAMESPACE_ENTRIES = 4096
_MAX_TYPES = 50_000  # including addresses that turned out not to be types
_MAX_BASES = 32
_MAX_MEMBERS = 32
_MAX_NAME_BYTES = 64
_NAME = re.compile(rb"[A-Za-z_][\w.]*(?=\0)")

_HEADER = struct.Struct("<QQq")  # ob_refcnt, ob_type, ob_size
# PyTypeObject: ob_type, tp_name, tp_basicsize, tp_itemsize, tp_flags, tp_members, tp_base and
# tp_dictoffset
_TYPE = struct.Struct("<8xQ8xQqq120xQ64xQ8xQ24xq")
_INLINE_VALUES, _MANAGED_WEAKREF, _MANAGED_DICT = 1 << 2, 1 << 3, 1 << 4
_HAVE_GC = 1 << 14
_MEMBER = struct.Struct("<Qi4xq16x")  # PyMemberDef: name, type, offset
_OBJECT_MEMBER_TYPES = 6, 16
_KEYS = struct.Struct("<9xBB13xQ")  # PyDictKeysObject: dk_log2_index_bytes, dk_kind, dk_nentries
_DICT_KEYS, _DICT_VALUES, _LIST_ITEMS, _SET_USED, _SET_TABLE = 32, 40, 24, 24, 40
_DEQUE_RIGHT_BLOCK, _DEQUE_RIGHT_INDEX, _DEQUE_MAXLEN = 32, 48, 64
_SET_MASK, _SET_PARTS, _SET_SLOTS_PER_PART = 32, 32, 16
_CELL_CONTENT = 16
_LRU_DICT, _LRU_MAXSIZE, _LRU_LINK_RESULT = 72, 96, 48


class PyType(NamedTuple):
    """A type object that was read from another Python process."""

    address: int
    name: str
    builtin: str
    """The name of the known builtin type that this type is or derives from, or empty."""
    flags: int
    basic_size: int
    item_size: int
    dict_offset: int
    members: tuple[tuple[int, int], ...]
    """The attributes that instances store in slots, each as (address of its name, byte offset in
    the instance).
    """

    @property
    def prefix_bytes(self) -> int:
        """The size of the headers that precede an instance in memory."""
        is_managed = bool(self.flags & (_MANAGED_DICT | _MANAGED_WEAKREF))
        return 16 * bool(self.flags & _HAVE_GC) + 16 * is_managed


class PyObject(NamedTuple):
    """The header of an object."""

    address: int
    type: PyType
    references: int
    size: int
    """The object's ``ob_size``, which is the length of most containers and strings."""


class Objects:
    """Reads the objects of a Python process.

    Types are cached, so discard it after a few seconds.
    """

    def __init__(self, memory: Memory, interpreter: Interpreter) -> None:
        self.memory = memory
        self.interpreter = interpreter
        self._type_type = memory.number(interpreter.code_type + 8)
        self._types: dict[int, PyType | None] = {}

    def at(self, address: int) -> PyObject | None:
        """Return the object at an address, if there is one."""
        header = self.memory.at(address, _HEADER.size)
        if len(header) < _HEADER.size:
            return None
        references, type_address, size = _HEADER.unpack(header)
        its_type = self.type_at(type_address)
        return PyObject(address, its_type, references, size) if its_type and references else None

    def type_at(self, address: int, depth: int = 0) -> PyType | None:
        """Return the type object at an address, if there is one."""
        if address not in self._types and len(self._types) < _MAX_TYPES and depth < _MAX_BASES:
            self._types[address] = None  # Its bases may form a cycle.
            self._types[address] = self._read_type(address, depth)
        return self._types.get(address)

    def name_at(self, address: int) -> str:
        """Return the C string at an address if it is a short identifier, and otherwise ""."""
        match = _NAME.match(self.memory.at(address, _MAX_NAME_BYTES))
        return match[0].decode() if match else ""

    def attributes(self, owner: PyObject) -> Iterator[tuple[int, int]]:
        """Yield the addresses of each attribute's name (a C string) and value."""
        for name, offset in owner.type.members:
            yield name, self.memory.number(owner.address + offset)
        for key, value in self._namespace(owner):
            yield key + self.interpreter.layout.string_ascii_data, value

    def length(self, container: PyObject) -> int:
        """Return the number of entries of one of the `CONTAINERS`."""
        if container.type.builtin == LRU_CACHE:
            return self.memory.number(self.memory.number(container.address + _LRU_DICT) + 16)
        if container.type.builtin == SET:
            return self.memory.number(container.address + _SET_USED)
        return container.size

    def max_length(self, container: PyObject) -> int | None:
        """Return the ``maxsize`` of a cache, or the ``maxlen`` of a deque."""
        offset = {LRU_CACHE: _LRU_MAXSIZE, DEQUE: _DEQUE_MAXLEN}.get(container.type.builtin)
        limit = self.memory.number(container.address + offset) if offset else 0
        return limit if 0 < limit < 1 << 63 else None

    def last_entries(self, container: PyObject, count: int) -> Sequence[tuple[int, ...]]:
        """Return up to ``count`` of the last entries, as addresses: (item,) or (key, value)."""
        memory, address, builtin = self.memory, container.address, container.type.builtin
        if builtin == DICT:
            return self.dict_entries(address, count)
        if builtin == LRU_CACHE:
            entries = self.dict_entries(memory.number(address + _LRU_DICT), count)
            if self.max_length(container) is None:
                return entries
            return [(key, memory.number(link + _LRU_LINK_RESULT)) for key, link in entries]
        if builtin == SET:
            return [(key,) for key in islice(self._some_keys_of_set(address), count)]
        if builtin == DEQUE:
            start = memory.number(address + _DEQUE_RIGHT_BLOCK) + 8
            end = memory.number(address + _DEQUE_RIGHT_INDEX) + 1
        elif builtin == LIST:
            start, end = memory.number(address + _LIST_ITEMS), container.size
        elif builtin == TUPLE:
            start, end = address + container.type.basic_size, container.size
        else:
            return []
        count = max(0, min(count, end, container.size))
        return [(item,) for item in memory.words(start + 8 * (end - count), count)]

    def dict_entries(self, address: int, count: int) -> list[tuple[int, int]]:
        """Return (key address, value address) for each of a dict's last ``count`` entries."""
        keys = self.memory.number(address + _DICT_KEYS)
        return self._entries(keys, self.memory.number(address + _DICT_VALUES), count)

    def bytes_of(self, instance: PyObject) -> int:
        """Estimate the memory of an object, without the objects that it refers to."""
        its_type = instance.type
        table_bytes = {"str": 1, "bytearray": 1, LIST: 8, DEQUE: 8, DICT: 40, SET: 40}
        item_size = its_type.item_size or table_bytes.get(its_type.builtin, 0)
        items = 0 if its_type.name in _WITH_FRAME else abs(instance.size)
        return its_type.prefix_bytes + its_type.basic_size + item_size * items

    def _some_keys_of_set(self, address: int) -> Iterator[int]:
        """Yield a sample of a set's keys from across its table, since keys may be clustered."""
        table = self.memory.number(address + _SET_TABLE)
        slots = self.memory.number(address + _SET_MASK) + 1
        for slot in range(0, slots, max(_SET_SLOTS_PER_PART, -(-slots // _SET_PARTS))):
            words = self.memory.words(table + 16 * slot, 2 * min(slots, _SET_SLOTS_PER_PART))
            yield from filter(None, words[::2])

    def _namespace(self, owner: PyObject) -> list[tuple[int, int]]:
        number, address, its_type = self.memory.number, owner.address, owner.type
        if not its_type.flags & _MANAGED_DICT:
            table = number(address + its_type.dict_offset) if its_type.dict_offset > 0 else 0
            return self.dict_entries(table, MAX_NAMESPACE_ENTRIES) if table else []
        table, version = number(address - 24), self.interpreter.version
        if table and not table & 1:
            return self.dict_entries(table, MAX_NAMESPACE_ENTRIES)
        if version == (3, 11):
            values = number(address - 32)
        elif version == (3, 12):
            values = table and table + 1
        else:
            values = address + its_type.basic_size if its_type.flags & _INLINE_VALUES else 0
        keys = number(its_type.address + _SHARED_KEYS[version])
        return self._entries(keys, values, MAX_NAMESPACE_ENTRIES) if values else []

    def _entries(self, keys: int, values: int, count: int) -> list[tuple[int, int]]:
        header = self.memory.at(keys, _KEYS.size)
        if len(header) < _KEYS.size:
            return []
        log2_index_bytes, has_string_keys, total = _KEYS.unpack(header)
        # Entries with other keys also store a hash.
        width, count = 2 if has_string_keys else 3, min(count, total)
        start = keys + _KEYS.size + (1 << log2_index_bytes) + 8 * width * (total - count)
        words = self.memory.words(start, width * count)
        value_words = words[width - 1 :: width]
        if values:  # The instances of a class share their keys.
            prefix = 8 if self.interpreter.version >= (3, 13) else 0
            value_words = self.memory.words(values + prefix + 8 * (total - count), count)
        pairs = zip(words[width - 2 :: width], value_words, strict=False)
        return [(key, value) for key, value in pairs if key and value]

    def _read_type(self, address: int, depth: int) -> PyType | None:
        data = self.memory.at(address, _TYPE.size)
        if len(data) < _TYPE.size:
            return None
        meta, name_at, basic_size, item_size, flags, members_at, base_at, dict_offset = (
            _TYPE.unpack(data)
        )
        if meta != self._type_type:
            metaclass = self.type_at(meta, depth + 1)
            if metaclass is None or metaclass.builtin != "type":
                return None
        name, base = self.name_at(name_at), self.type_at(base_at, depth + 1)
        if not name:
            return None
        builtin = base.builtin if base else ""
        members = *(base.members if base else ()), *self._read_members(members_at)
        if name in ("function", "cell"):  # Only the closure, and not the globals.
            members = members[:1] or ((0, _CELL_CONTENT),)
        builtin = builtin or (name if name in _BUILTINS else "")
        sizes = max(0, basic_size), max(0, item_size)
        return PyType(address, name, builtin, flags, *sizes, dict_offset, members[:_MAX_MEMBERS])

    def _read_members(self, address: int) -> Iterator[tuple[int, int]]:
        data = self.memory.at(address, _MAX_MEMBERS * _MEMBER.size)
        for name, kind, offset in _MEMBER.iter_unpack(data[: len(data) - len(data) % _MEMBER.size]):
            if not name:
                return
            if kind in _OBJECT_MEMBER_TYPES:
                yield name, offset
