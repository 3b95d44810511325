"""Measure how the store scales with value size, keys and nodes, and its recovery time and memory.

    python -m benchmarks.store_scaling [values] [keys] [nodes] [recovery] [memory] [--quick]

Each measurement prints a Markdown table. ``--quick`` does at most a tenth of the work, as a smoke
test.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.tables import Line, show
from kvtop.workload.clerk.load import Mix
from kvtop.workload.clerk.stress_worker import run_load
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.raft.core import bootstrap
from kvtop.workload.raft.entries import pack_entries
from kvtop.workload.raft.types import Entry, EntryKind, HardState, SnapshotMeta
from kvtop.workload.rpc.kv_pb2 import PUT, Batch, Command
from kvtop.workload.storage.persister import LogWrite, Persister, PersisterEvent, SnapshotSaved
from kvtop.workload.storage.skiplist import SkipList
from kvtop.workload.storage.wal_records import entries_record, hard_state_record
from kvtop.workload.supervisor.plan import free_ports
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

KEYS = 100_000
_ENTRIES_PER_BATCH = 1000


def _measure_writes(
    operations: int, nodes: int = 3, value_size: int = 256, keys: int = 10_000
) -> Line:
    """Measure 64 writing clients, as ``kvtop stress`` would."""
    mix = Mix(64, 0, 100, value_size=value_size, keys=keys, operations=operations)
    with TemporaryCluster(Start(nodes=nodes, no_stress=True)) as cluster:
        result = run_load(cluster.addresses, mix)
    latency = result["latency_seconds"]
    return {
        "writes_per_second": result["operations_per_second"],
        "p50_ms": latency["p50"] * 1e3,
        "p99_ms": latency["p99"] * 1e3,
        "errors": result["errors"],
    }


def measure_values(quick: bool) -> Iterator[Line]:
    """Vary the value size from 16 B to 64 KiB."""
    for size in (16, 256, 1024, 4096, 16384, 65536):
        operations = (1000 if size < 4096 else 200) // (10 if quick else 1)
        yield {"value_bytes": size} | dict(_measure_writes(operations, value_size=size))


def measure_keys(quick: bool) -> Iterator[Line]:
    """Vary the key space from a thousand to a million keys."""
    for keys in (1_000, 10_000, 100_000, 1_000_000):
        yield {"keys": keys} | dict(_measure_writes(100 if quick else 2000, keys=keys))


def measure_nodes(quick: bool) -> Iterator[Line]:
    """Vary the number of nodes. They all share this machine's CPUs and disk."""
    for nodes in (1, 3, 5, 7):
        yield {"nodes": nodes} | dict(_measure_writes(50 if quick else 500, nodes))


def measure_recovery(quick: bool) -> Iterator[Line]:
    """Time the startup of a node that has a snapshot followed by 1 GiB of log."""
    log_bytes = 32 << 20 if quick else 1 << 30
    for size in (256, 4096):
        with tempfile.TemporaryDirectory(prefix="kvtop-bench-") as name:
            entries, written = _write_data_directory(
                Path(name), KEYS // (10 if quick else 1), size, log_bytes
            )
            started = _measure_startup(Path(name))
        yield {
            "value_bytes": size,
            "keys_in_snapshot": KEYS // (10 if quick else 1),
            "log_MiB": written / (1 << 20),
            "entries": entries,
            "log_read_s": started["log_read"],
            "serves_after_s": started["serves"],
            "resident_MiB": started["resident"] / (1 << 20),
        }


def measure_memory(quick: bool) -> Iterator[Line]:
    """Measure a node's RSS and the skip list's overhead, with 16 B keys and 256 B values."""
    with tempfile.TemporaryDirectory(prefix="kvtop-bench-") as name:
        _write_data_directory(Path(name), 1, 256, 0)
        empty = _measure_startup(Path(name))["resident"]
    for keys in (10_000,) if quick else (10_000, 100_000, 1_000_000):
        with tempfile.TemporaryDirectory(prefix="kvtop-bench-") as name:
            _write_data_directory(Path(name), keys, 256, 0)
            resident = _measure_startup(Path(name))["resident"]
        yield {
            "keys": keys,
            "resident_MiB": resident / (1 << 20),
            "resident_bytes_per_key": (resident - empty) / keys,
            "key_and_value_bytes": 16 + 256,
            "map_overhead_per_key": _map_overhead(keys),
        }


def _map_overhead(keys: int) -> float:
    """Return the skip list's bytes per key, excluding the key and value objects."""
    pairs = [(b"key%013d" % number, b"v%0255d" % number) for number in range(keys)]
    tracemalloc.start()
    skip_list = SkipList(pairs)
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return used / len(skip_list)


def _write_data_directory(directory: Path, keys: int, size: int, log_bytes: int) -> tuple[int, int]:
    """Write a snapshot of ``keys`` keys, followed by ``log_bytes`` bytes of log.

    Returns the number of entries and of bytes after the snapshot.
    """
    persister = Persister(directory)
    persister.recover()
    reports: list[PersisterEvent] = []
    persister.start(reports.append)
    machine = StateMachine()
    for index in range(1, keys + 1):
        machine.apply_batch(_put(index, keys, size))
    persister.write(LogWrite(1, hard_state_record(HardState(1, 0)), 0, HardState(1, 0), None))
    first, written, number = 1, 0, 1
    while written < log_bytes or first <= keys:
        count = _ENTRIES_PER_BATCH
        entries = [
            Entry(index, 1, EntryKind.NORMAL, _put(index, keys, size))
            for index in range(first, first + count)
        ]
        packed = pack_entries(entries)
        number += 1
        record = entries_record(first, count, packed)
        persister.write(LogWrite(number, record, first + count - 1, None, None))
        first += count
        written += len(packed) if first > keys + 1 else 0
        while persister.queue_length > 4:
            time.sleep(0.01)
    meta = SnapshotMeta(keys, 1, bootstrap((0,)).config)
    persister.save_snapshot(meta, machine.snapshot_chunks())
    while not any(isinstance(report, SnapshotSaved) for report in reports):
        time.sleep(0.01)
    persister.stop()
    return first - 1 - keys, written


def _put(index: int, keys: int, size: int) -> bytes:
    value = index.to_bytes(8, "big") * (size // 8)
    command = Command(operation=PUT, key=b"key%013d" % (index % keys), value=value)
    return Batch(commands=(command,)).SerializeToString()


def _measure_startup(directory: Path) -> dict[str, float]:
    """Start a single node on this data. Return its startup times and its RSS once it serves."""
    (port,) = free_ports(1)
    started_at = time.monotonic()
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "kvtop.workload.node.main", "--id", "0"),
            *("--peers", f"0=127.0.0.1:{port}", "--dir", str(directory)),
            *("--parent", str(os.getpid()), "--snapshot-entries", str(1 << 40)),
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        process_group=0,
        text=True,
    )
    try:
        assert process.stdout is not None
        assert process.stderr is not None
        for line in process.stdout:
            if json.loads(line)["event"] == "serving":
                break
        else:
            raise RuntimeError(f"the node exited: {process.stderr.read()}")
        serves = time.monotonic() - started_at
        status = Path(f"/proc/{process.pid}/status").read_text()
    finally:
        process.kill()
    _, log = process.communicate()
    read = re.search(r"recovered .* in ([0-9.]+) s", log)
    resident = re.search(r"VmRSS:\s+(\d+) kB", status)
    assert resident is not None
    return {
        "serves": serves,
        "log_read": float(read[1]) if read else 0.0,
        "resident": int(resident[1]) * 1024.0,
    }


MEASUREMENTS: dict[str, Callable[[bool], Iterator[Line]]] = {
    "values": measure_values,
    "keys": measure_keys,
    "nodes": measure_nodes,
    "recovery": measure_recovery,
    "memory": measure_memory,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measurements", nargs="*", choices=[*MEASUREMENTS, []], default=[])
    parser.add_argument("--quick", action="store_true", help="much less work")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    for name in arguments.measurements or MEASUREMENTS:
        show(name, MEASUREMENTS[name](arguments.quick), arguments.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
