"""Reads flags and counters from the memory of a HotSpot JVM, without involving the JVM."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from kvtop.linux.procfs import Memory, read_mappings
from kvtop.symbols.elf import ElfFile, read_object

_MAX_TABLE_ENTRIES = 5000  # HotSpot has about 900 fields, 800 types and 1,300 flags
_MAX_NAME_BYTES = 64
# Offsets in PerfDataPrologue and PerfDataEntry. An entry starts with its own length.
_PROLOGUE_ENTRY_OFFSET = 24
_PROLOGUE_ENTRY_COUNT = 28
_ENTRY_NAME_OFFSET = 4
_ENTRY_DATA_OFFSET = 16


def read_boolean_flags(pid: int, names: tuple[str, ...]) -> dict[str, bool] | None:
    """Return the values of -XX flags, or None if they cannot all be read.

    The command line is not enough: flags also come from variables, option files and JNI.
    """
    with suppress(OSError, KeyError), _open_vm_structs(pid) as structs:
        flags = dict(structs.boolean_flags(names))
        return flags if len(flags) == len(names) else None
    return None


class SafepointClock:
    """The total time for which a JVM has stopped its threads, by the JVM's own measurement."""

    COUNTERS = "sun.rt.safepointSyncTime", "sun.rt.safepointTime"
    """The time until all threads have stopped, and the time from then on."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._addresses: list[int] = []
        with suppress(OSError, KeyError), _open_vm_structs(pid) as structs:
            self._addresses = [structs.counter_address(name) for name in self.COUNTERS]

    def seconds(self) -> float | None:
        """Return the current total, or None if the JVM runs with -XX:-UsePerfData."""
        if not self._addresses:
            return None
        with Memory(self._pid) as memory:
            return sum(map(memory.number, self._addresses)) / 1e9  # A tick is 1 ns on Linux.


class GarbageCollectionWatch:
    """Detects garbage collections, also in a JVM that runs with -XX:-UsePerfData."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._address: int | None = None
        self._count = 0
        with suppress(OSError, KeyError), _open_vm_structs(pid) as structs:
            self._address = structs.collection_count_address()

    def has_collected(self) -> bool:
        """Return whether a collection began since the last call; False if that is unknown."""
        if self._address is None:
            return False
        count_before = self._count
        with Memory(self._pid) as memory:
            self._count = memory.number(self._address, size=4)
        return self._count != count_before


@contextmanager
def _open_vm_structs(pid: int) -> Iterator[_VmStructs]:
    symbols = {}
    library = next((m for m in read_mappings(pid) if "/libjvm.so" in m.file), None)
    if library is not None:
        linked = read_object(pid, library.file, _exported_tables) or {}
        symbols = {name: library.address_of(address) for name, address in linked.items()}
    with Memory(pid) as memory:
        yield _VmStructs(memory, symbols)


def _exported_tables(elf: ElfFile) -> dict[str, int]:
    return dict(elf.variables(b"gHotSpotVM"))


class _VmStructs:
    """The tables in which HotSpot describes its own data to debuggers (vmStructs.hpp).

    Methods raise KeyError if a symbol, type or field is missing.
    """

    def __init__(self, memory: Memory, symbols: Mapping[str, int]) -> None:
        self._memory = memory
        self._symbols = symbols

    def boolean_flags(self, names: tuple[str, ...]) -> Iterator[tuple[str, bool]]:
        """Yield the name and value of each of these flags that the JVM has."""
        memory = self._memory
        fields = self._fields("JVMFlag")
        type_entry = next(self._entries("Type", type_name="JVMFlag"), 0)
        flag_size = self._column("Type", type_entry, "Size")
        first_flag = memory.number(self._column("Struct", fields["flags"], "Address"))
        count = memory.number(self._column("Struct", fields["numFlags"], "Address"))
        name_offset = self._column("Struct", fields["_name"], "Offset")
        value_offset = self._column("Struct", fields["_addr"], "Offset")
        for index in range(min(count, _MAX_TABLE_ENTRIES)):
            flag = first_flag + index * flag_size
            name = self._string(memory.number(flag + name_offset))
            if name in names:
                yield name, bool(memory.number(memory.number(flag + value_offset), size=1))

    def counter_address(self, name: str) -> int:
        """Return the address of a performance counter, as jstat shows them (perfMemory.hpp)."""
        memory = self._memory
        field = self._fields("PerfMemory")["_prologue"]
        prologue = memory.number(self._column("Struct", field, "Address"))
        entry = prologue + memory.number(prologue + _PROLOGUE_ENTRY_OFFSET, size=4)
        count = memory.number(prologue + _PROLOGUE_ENTRY_COUNT, size=4)
        for _ in range(min(count, _MAX_TABLE_ENTRIES)):
            if self._string(entry + memory.number(entry + _ENTRY_NAME_OFFSET, size=4)) == name:
                return entry + memory.number(entry + _ENTRY_DATA_OFFSET, size=4)
            entry += memory.number(entry, size=4)
        raise KeyError(name)

    def collection_count_address(self) -> int:
        """Return the address of the number of garbage collections so far (collectedHeap.hpp)."""
        heap_field = self._fields("Universe")["_collectedHeap"]
        heap = self._memory.number(self._column("Struct", heap_field, "Address"))
        count_field = self._fields("CollectedHeap")["_total_collections"]
        return heap + self._column("Struct", count_field, "Offset")

    def _fields(self, type_name: str) -> dict[str, int]:
        """Return the table entry of each field of a type, by the field's name."""
        entries = self._entries("Struct", type_name)
        return {
            self._string(self._column("Struct", entry, "FieldName")): entry for entry in entries
        }

    def _entries(self, table: str, type_name: str) -> Iterator[int]:
        """Yield the addresses of a table's entries that describe a type."""
        first = self._exported(f"gHotSpotVM{table}s")
        stride = self._exported(f"gHotSpotVM{table}EntryArrayStride")
        for index in range(_MAX_TABLE_ENTRIES):
            entry = first + index * stride
            name = self._column(table, entry, "TypeName")
            if not name:
                return
            if self._string(name) == type_name:
                yield entry

    def _column(self, table: str, entry: int, column: str) -> int:
        return self._memory.number(entry + self._exported(f"gHotSpotVM{table}Entry{column}Offset"))

    def _exported(self, symbol: str) -> int:
        return self._memory.number(self._symbols[symbol])

    def _string(self, address: int) -> str:
        data = self._memory.at(address, _MAX_NAME_BYTES)
        return data.partition(b"\0")[0].decode(errors="replace")
