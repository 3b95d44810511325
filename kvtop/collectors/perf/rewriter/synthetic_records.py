"""Creates and modifies records in perf's stream, for perf script to read."""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Callable, Sequence

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import HEAD, MMAP2_BODY, EventAttr, MmapRecord, Record, as_record
from kvtop.linux.procfs import Mapping, read_mappings
from kvtop.symbols.perf_map import UNREADABLE_DIRECTORY

_USER_MODE = 2
ROUND = struct.pack("=IHH", pipe.FINISHED_ROUND, 0, 8)
"""A FINISHED_ROUND record, which lets perf script print what it has held back for sorting."""


def make_mmap2(mapped: MmapRecord, attr: EventAttr, time_ns: int) -> bytes:
    """Return an MMAP2 record for an executable, private mapping."""
    name = mapped.filename + bytes(8 - len(mapped.filename) % 8)
    protection = mmap.PROT_READ | mmap.PROT_EXEC
    body = struct.pack(
        "=IIQQQ16sQII",
        mapped.pid,
        mapped.tid,
        mapped.address,
        mapped.length,
        mapped.offset,
        mapped.file,
        mapped.generation,
        protection,
        mmap.MAP_PRIVATE,
    )
    body += name + attr.sample_id(mapped.pid, mapped.tid, time_ns)
    return HEAD.pack(pipe.MMAP2, _USER_MODE, 8 + len(body)) + body


def current_mappings(pid: int, attr: EventAttr, time_ns: int) -> list[Record]:
    """Return an MMAP2 record for each current file mapping of a process.

    Use these if the original records were lost, because perf script needs them to unwind stacks.
    """
    records = []
    for mapping in read_mappings(pid):
        name = os.fsencode(mapping.file)
        if not name.startswith((b"/", b"[vdso]")):
            continue
        file = mapped_file_id(mapping)
        mapped = MmapRecord(
            pid, pid, mapping.start, mapping.end - mapping.start, mapping.offset, name, file
        )
        records.append(as_record(make_mmap2(mapped, attr, time_ns)))
    return records


def mapped_file_id(mapping: Mapping) -> bytes:
    """Return the device and inode of a line of /proc/PID/maps in the format of `file_id`."""
    device = (int(number, 16) for number in mapping.device.split(":"))
    return struct.pack("=IIQ", *device, mapping.inode)


def file_id(status: os.stat_result) -> bytes:
    """Return a file's device and inode in the format of `MmapRecord.file`."""
    return struct.pack("=IIQ", os.major(status.st_dev), os.minor(status.st_dev), status.st_ino)


def rename_mmap2(data: bytes, attr: EventAttr, filename: bytes, offset: int) -> bytes:
    """Return a copy of an MMAP2 record with another file name and file offset."""
    pid, tid, address, length, _, *rest = MMAP2_BODY.unpack_from(data, 8)
    body = MMAP2_BODY.pack(pid, tid, address, length, offset, *rest)
    body += filename + bytes(8 - len(filename) % 8)
    body += data[len(data) - len(attr.sample_id(0, 0, 0)) :]
    return HEAD.pack(pipe.MMAP2, HEAD.unpack_from(data)[1], 8 + len(body)) + body


def with_tagged_paths(records: bytes, attr: EventAttr, tagged: Callable[[bytes], bytes]) -> bytes:
    """Return MMAP2 records in which each path of a file is replaced by ``tagged(path)``."""
    parts = []
    while records:
        _, _, size = HEAD.unpack_from(records)
        data, records = records[:size], records[size:]
        mapped = pipe.read_mmap2(data)
        if mapped and mapped.filename.startswith(b"/") and not mapped.filename.startswith(_NO_FILE):
            data = rename_mmap2(data, attr, tagged(mapped.filename), mapped.offset)
        parts.append(data)
    return b"".join(parts)


_NO_FILE = b"//", f"{UNREADABLE_DIRECTORY}/".encode()
_ANONYMOUS_MEMORY = b"//anon", b"/dev/zero", b"/anon_hugepage", b"[stack", b"/SYSV", b"[heap]"
"""Name prefixes of mappings for which perf opens /tmp/perf-PID.map if they are executable
(util/map.c)."""
_PERF_MAP_PREFIX = b"/tmp/perf-"


def is_anonymous_code(mapping: Record) -> bool:
    """Return whether a complete MMAP2 record is about executable memory without a file."""
    *_, protection, _ = MMAP2_BODY.unpack_from(mapping.data, 8)
    is_anonymous = mapping.data.startswith(_ANONYMOUS_MEMORY, pipe.MMAP2_NAME_AT)
    return is_anonymous and bool(protection & mmap.PROT_EXEC)


def hide_perf_map(record: Record, attr: EventAttr) -> Record | None:
    """Rename a mapping so that perf does not open /tmp/perf-PID.map for it.

    perf then prints the raw addresses, and `kvtop.symbols.perf_map` resolves them. Returns the new
    record, or None if no change is needed.
    """
    mapped = pipe.read_mmap2(record.data) if record.type == pipe.MMAP2 else None
    if mapped is None:
        return None
    if mapped.filename.startswith(_PERF_MAP_PREFIX):
        # perf would mistake this file for a perf map because of its name.
        same_file = mapped.filename.replace(b"/tmp/", b"/tmp/./", 1)
        return record._replace(data=rename_mmap2(record.data, attr, same_file, mapped.offset))
    if not is_anonymous_code(record):
        return None
    name = f"{UNREADABLE_DIRECTORY}/perf-{mapped.pid}.map".encode()
    # Use the address as the file offset, so that file-relative and absolute addresses are equal.
    return record._replace(data=rename_mmap2(record.data, attr, name, mapped.address))


CONTEXT_KERNEL, CONTEXT_USER = 2**64 - 128, 2**64 - 512
"""Markers in a call chain that say where the following addresses are (PERF_CONTEXT_*)."""
FIRST_CONTEXT = 2**64 - 4095
"""PERF_CONTEXT_MAX. perf takes any number from this one up for a marker, and not for an address."""


def make_sample(
    attr: EventAttr, pid: int, tid: int, time_ns: int, addresses: Sequence[int]
) -> Record | None:
    """Return a synthetic sample with ``addresses`` as its user call chain.

    Returns None if there are no addresses, or the sample format in ``attr`` is unsupported.
    """
    if not addresses or attr.sample_type & (pipe.READ | pipe.CALLCHAIN) != pipe.CALLCHAIN:
        return None
    data = bytearray(attr.period_offset)  # An event ID of 0 stands for the first event.
    if attr.sample_type & pipe.IP:
        struct.pack_into("=Q", data, attr.pid_offset - 8, addresses[0])
    pipe.PID_TID_TIME.pack_into(data, attr.pid_offset, pid, tid, time_ns)
    if attr.sample_type & pipe.PERIOD:
        data += struct.pack("=Q", 1)
    data += struct.pack(f"={len(addresses) + 2}Q", len(addresses) + 1, CONTEXT_USER, *addresses)
    data += _empty_fields_after_chain(attr)
    HEAD.pack_into(data, 0, pipe.SAMPLE, _USER_MODE, len(data))
    return as_record(bytes(data))


def add_user_frame(sample: bytes, attr: EventAttr, address: int) -> bytes:
    """Append a user address to a sample's call chain, if it has a chain and room to grow."""
    chain = _read_chain(sample, attr)
    return sample if chain is None else with_chain(sample, attr, (*chain, CONTEXT_USER, address))


def replace_stack_copy(sample: bytes, attr: EventAttr, addresses: Sequence[int]) -> bytes | None:
    """Return the sample with its stack copy removed and ``addresses`` added to its call chain.

    Returns None if the sample's format does not allow that.
    """
    chain = _read_chain(sample, attr)
    if chain is None or attr.sample_type & pipe.RAW:
        return None
    _, end = _chain_bounds(sample, attr)
    emptied = sample[:end] + _empty_fields_after_chain(attr)
    return with_chain(emptied, attr, (*chain, CONTEXT_USER, *addresses))


def _empty_fields_after_chain(attr: EventAttr) -> bytes:
    """Return zeros that stand for empty sample fields after the call chain.

    Each field gets 16 bytes, the most that an empty field needs.
    """
    return bytes(16 * (attr.sample_type & -pipe.RAW).bit_count())


def user_frames(sample: bytes, attr: EventAttr) -> Sequence[int]:
    """Return the user addresses in a sample's call chain, the innermost first."""
    chain = _read_chain(sample, attr) or ()
    return chain[chain.index(CONTEXT_USER) + 1 :] if CONTEXT_USER in chain else ()


def insert_caller(sample: bytes, attr: EventAttr, return_address: int) -> bytes:
    """Insert a caller after a sample's innermost user frame, if the record has room."""
    chain = _read_chain(sample, attr) or ()
    after_leaf = chain.index(CONTEXT_USER) + 2
    return with_chain(sample, attr, (*chain[:after_leaf], return_address, *chain[after_leaf:]))


def replace_callers(sample: bytes, attr: EventAttr, return_addresses: Sequence[int]) -> bytes:
    """Replace the callers of a sample's innermost user frame, if the record has room."""
    chain = _read_chain(sample, attr) or ()
    after_leaf = chain.index(CONTEXT_USER) + 2
    return with_chain(sample, attr, (*chain[:after_leaf], *return_addresses))


def _chain_bounds(sample: bytes, attr: EventAttr) -> tuple[int, int]:
    """Return the offsets of a sample's call chain length field and of the chain's end."""
    length_at = attr.period_offset + (8 if attr.sample_type & pipe.PERIOD else 0)
    length = int.from_bytes(sample[length_at : length_at + 8], "little")
    return length_at, length_at + 8 + 8 * length


def _read_chain(sample: bytes, attr: EventAttr) -> tuple[int, ...] | None:
    length_at, end = _chain_bounds(sample, attr)
    if attr.sample_type & (pipe.READ | pipe.CALLCHAIN) != pipe.CALLCHAIN or end > len(sample):
        return None
    return tuple(memoryview(sample)[length_at + 8 : end].cast("Q"))


def with_chain(sample: bytes, attr: EventAttr, chain: Sequence[int]) -> bytes:
    """Return a sample with another call chain, if the record has room."""
    length_at, end = _chain_bounds(sample, attr)
    packed = struct.pack(f"={len(chain) + 1}Q", len(chain), *chain)
    body = sample[HEAD.size : length_at] + packed + sample[end:]
    if HEAD.size + len(body) >= pipe.MAX_RECORD_BYTES:
        return sample
    kind, misc, _ = HEAD.unpack_from(sample)
    return HEAD.pack(kind, misc, HEAD.size + len(body)) + body


def map_into_own_process(data: bytes, attr: EventAttr) -> bytes:
    """Return a copy of an MMAP2 record, changed to claim that kvtop itself mapped the file.

    perf opens a file in the mount namespace of the process that mapped it last. The copy makes perf
    use kvtop's namespace, because the files that kvtop holds open are not visible inside a
    container.
    """
    _, _, _, _, _, *rest = MMAP2_BODY.unpack_from(data, 8)
    pid, unused = os.getpid(), 0x1000
    body = MMAP2_BODY.pack(pid, pid, unused, unused, 0, *rest)
    body += data[pipe.MMAP2_NAME_AT : len(data) - len(attr.sample_id(0, 0, 0))]
    body += attr.sample_id(pid, pid, attr.time_of(as_record(data)))
    return HEAD.pack(pipe.MMAP2, HEAD.unpack_from(data)[1], 8 + len(body)) + body


def forget_mappings(record: Record, attr: EventAttr) -> bytes:
    """Return a FORK record that clears a process's mappings in perf script before an exec.

    Insert the result before ``record``. The result is b"" unless ``record`` is the COMM record of
    an exec.

    Without this FORK, perf (seen in 6.1) keeps the mappings that a process inherited. If the parent
    had a library at a lower address, DWARF unwinding through that library fails from then on.
    """
    if record.type != pipe.COMM or not record.misc & pipe.MISC_EXEC or len(record.data) < 16:
        return b""
    pid, tid = struct.unpack_from("=II", record.data, 8)
    return empty_task(pid, tid, attr.time_of(record), attr)


def empty_task(pid: int, tid: int, time_ns: int, attr: EventAttr) -> bytes:
    """Return a FORK record that replaces a thread in perf script by one that inherits nothing."""
    body = struct.pack("=IIIIQ", pid, 0, tid, 0, time_ns) + attr.sample_id(pid, tid, time_ns)
    return HEAD.pack(pipe.FORK, pipe.MISC_EXEC, 8 + len(body)) + body


_EVENT_UPDATE_BODY = struct.Struct("=QQ")  # what is updated, and the ID of the event
_UPDATES_NAME = 2


def prefix_event_name(record: Record, prefix: bytes) -> Record | None:
    """Return an EVENT_UPDATE record with its event name prefixed, or None if it has no name."""
    name_at = HEAD.size + _EVENT_UPDATE_BODY.size
    if len(record.data) <= name_at:
        return None
    updated, event_id = _EVENT_UPDATE_BODY.unpack_from(record.data, HEAD.size)
    if updated != _UPDATES_NAME:
        return None
    name = prefix + record.data[name_at:].partition(b"\0")[0]
    body = _EVENT_UPDATE_BODY.pack(_UPDATES_NAME, event_id) + name + bytes(8 - len(name) % 8)
    return as_record(HEAD.pack(pipe.EVENT_UPDATE, 0, HEAD.size + len(body)) + body)


PADDING_MARK = b"PERF_RECORD_CGROUP cgroup: 1 /kvtop-padding/"
"""Text that identifies a padding record in perf script's output."""


def padding(attr: EventAttr, size: int) -> bytes:
    """Return a dummy CGROUP record that forces perf script to flush its output.

    ``perf script --show-cgroup-events`` prints over ``size`` bytes for the record, which pushes out
    what is in its stdout buffer. No signal or option does that, and line buffering (stdbuf -oL)
    would cost as much CPU time as the unwinding. The record has no timestamp, so it is printed at
    once. kvtop requests no real CGROUP records.
    """
    path = b"/kvtop-padding/" + b"-" * size
    path += bytes(8 - len(path) % 8)
    body = struct.pack("=Q", 1) + path + attr.sample_id(0, 0, 0)
    return HEAD.pack(pipe.CGROUP, _USER_MODE, 8 + len(body)) + body
