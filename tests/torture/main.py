"""Inject faults into a real cluster under load, then check what the clients observed.

Nodes are killed, paused and partitioned, their disks fail, members leave and rejoin, and the
leadership moves. At the end the cluster is healed and every key is read once more.

Exits with 0 if the history is linearizable and no invariant was violated, and with 1 otherwise or
if the cluster served almost nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import fcntl
import json
import math
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path

import uvloop

from kvtop.util.async_tasks import cancel
from kvtop.workload.clerk.clerk import Clerk, Cluster
from tests.torture.clients import ImpatientReader, RecordingClient, RecordingRedisClient
from tests.torture.cluster import TortureCluster
from tests.torture.invariant_clients import InvariantClient, InvariantLog
from tests.torture.linearizability import Operation, check
from tests.torture.nemesis import Nemesis

_DIRECTORY_PREFIX = "kvtop-torture-"
_CLIENTS_PER_KEY = 3
_IMPATIENT_READERS = 3
_FINAL_READER_ID = 10_000
_MAX_OVERTIME_SECONDS = 60
_EXIT_PASSED = 0
_EXIT_FAILED = 1
_EXIT_INTERRUPTED = 130


class TortureRun:
    """The cluster, the clients and the nemesis of one run, and what they recorded."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        rng = random.Random(options.seed)
        self.options = options
        self.cluster = cluster = TortureCluster(options.nodes, directory)
        self.history: list[Operation] = []
        self.invariants = InvariantLog()
        redis_count = math.ceil(options.clients / 2)
        client_types = [RecordingClient] * options.clients + [RecordingRedisClient] * redis_count
        client_types += [ImpatientReader] * _IMPATIENT_READERS
        self.clients = [
            client_type(client_id, cluster, self.history, rng.getrandbits(32))
            for client_id, client_type in enumerate(client_types)
        ]
        self.invariant_clients = [
            InvariantClient(cluster, self.invariants, rng.getrandbits(32))
            for _ in range(redis_count)
        ]
        self.nemesis = Nemesis(cluster, rng)

    async def run(self) -> None:
        try:
            await self.cluster.start()
            await self._wait_until_available()
            await self._run_with_faults()
            self.nemesis.recover()
            await self._wait_until_available()
            await self._read_all_keys()
        finally:
            for client in (*self.clients, *self.invariant_clients):
                await client.close()
            await self.nemesis.close()
            await self.cluster.stop()

    async def _run_with_faults(self) -> None:
        options = self.options
        faults = options.faults.split(",") if options.faults else list(self.nemesis.faults)
        started_at = time.monotonic()
        key_count = max(1, len(self.clients) // _CLIENTS_PER_KEY)
        coroutines = [
            *(client.run(started_at, key_count) for client in self.clients),
            *(client.run() for client in self.invariant_clients),
            self.nemesis.run(faults),
        ]
        tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
        crashed, _ = await asyncio.wait(
            tasks, timeout=options.seconds, return_when=asyncio.FIRST_EXCEPTION
        )
        # On a busy machine, a short run can be over before it has tested anything.
        deadline = time.monotonic() + _MAX_OVERTIME_SECONDS
        while not crashed and not self._has_tested() and time.monotonic() < deadline:
            crashed, _ = await asyncio.wait(tasks, timeout=1, return_when=asyncio.FIRST_EXCEPTION)
        await cancel(*tasks)
        for task in crashed:
            task.result()  # These tasks end only with an exception.

    def _has_tested(self) -> bool:
        return bool(self.nemesis.injected and self.invariants.completed)

    async def _wait_until_available(self) -> None:
        connections = Cluster(self.cluster.addresses)
        await Clerk(connections, deadline=30.0).put(b"available", b"yes")
        await connections.close()

    async def _read_all_keys(self) -> None:
        """Add a final read of every key to the history, which exposes lost writes."""
        reader = RecordingClient(_FINAL_READER_ID, self.cluster, self.history, seed=0)
        await reader.read_all(sorted({operation.key for operation in self.history}))
        await reader.close()


async def torture(options: argparse.Namespace, directory: Path) -> int:
    """Do one run with the nodes' data in ``directory``, and return the exit code."""
    run = TortureRun(options, directory)
    await run.run()
    if options.history:
        _save_history(run.history, Path(options.history))
    _print_summary(run)
    return _check_and_print_verdict(run)


def _print_summary(run: TortureRun) -> None:
    options, history = run.options, run.history
    kinds = Counter(operation.kind.value for operation in history)
    pending = sum(operation.is_pending for operation in history)
    errors, impatient_errors = Counter[str](), Counter[str]()
    for client in run.clients:
        (impatient_errors if isinstance(client, ImpatientReader) else errors).update(client.errors)
    print(f"seed {options.seed}: {options.seconds:g} s, {run.cluster.size} nodes")
    print(f"operations: {_format_counts(kinds)}, {pending} without a response")
    print(f"invariant workloads: {_format_counts(run.invariants.completed)}")
    print(f"faults: {_format_counts(run.nemesis.injected)}")
    print(f"node starts: {run.cluster.start_count}; client errors: {_format_counts(errors)}")
    print(f"reads that were meant to time out, and did: {impatient_errors.total()}")


def _check_and_print_verdict(run: TortureRun) -> int:
    history = run.history
    started_at = time.monotonic()
    verdict = check(history)
    key_count = len({operation.key for operation in history})
    print(f"checked {key_count} keys in {time.monotonic() - started_at:.1f} s")
    if verdict.violated:
        path = Path(run.options.history or "torture-history.jsonl")
        _save_history(history, path)
        print(f"NOT LINEARIZABLE: keys {', '.join(verdict.violated[:10])}")
        print(f"the history is in {path}")
        return _EXIT_FAILED
    if violations := run.invariants.violations:
        print(f"INVARIANTS VIOLATED {len(violations)} times: {'; '.join(violations[:5])}")
        return _EXIT_FAILED
    if verdict.undecided:
        print(f"the search gave up on these keys: {', '.join(verdict.undecided)}")
    completed = [operation for operation in history if not operation.is_pending]
    if len(completed) < run.options.seconds:
        print("NOT AVAILABLE: fewer than one response per second")
        return _EXIT_FAILED
    print("verdict: linearizable" + (", except for undecided keys" if verdict.undecided else ""))
    return _EXIT_PASSED


def _format_counts(counts: Counter[str]) -> str:
    """Format counts like "5 (3 get, 2 put)"."""
    if not counts:
        return "0"
    parts = ", ".join(f"{count} {name}" for name, count in counts.most_common())
    return f"{counts.total()} ({parts})"


def _save_history(history: list[Operation], path: Path) -> None:
    with path.open("w") as file:
        for operation in history:
            fields = asdict(operation) | {"kind": operation.kind.value}
            file.write(json.dumps(fields) + "\n")


@contextmanager
def scratch_directory(parent: str) -> Iterator[Path]:
    """Yield a locked temporary directory. First remove those that killed runs left behind."""
    for leftover in Path(parent).glob(f"{_DIRECTORY_PREFIX}*"):
        with suppress(OSError), _locked(leftover):
            shutil.rmtree(leftover, ignore_errors=True)
    temporary = tempfile.TemporaryDirectory(
        prefix=_DIRECTORY_PREFIX, dir=parent, ignore_cleanup_errors=True
    )
    with temporary as name, _locked(Path(name)):
        yield Path(name)


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Lock a directory. Raises OSError if it is already locked or belongs to another user."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.torture.main", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument(
        "--clients", type=int, default=10, help="half as many Redis clients are added"
    )
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--faults", default="", help="comma-separated names (default: all)")
    parser.add_argument("--history", metavar="FILE", help="save all operations as JSON lines")
    return parser


def main() -> int:
    options = build_parser().parse_args()
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, signal.default_int_handler)
    with scratch_directory(tempfile.gettempdir()) as directory:
        exit_code = _EXIT_FAILED
        try:
            exit_code = uvloop.run(torture(options, directory))
        except KeyboardInterrupt:
            exit_code = _EXIT_INTERRUPTED
        finally:
            if exit_code == _EXIT_FAILED:
                copy = Path(f"torture-nodes-{options.seed}")
                shutil.copytree(directory, copy, dirs_exist_ok=True)
                print(f"the nodes' data and logs are in {copy}", file=sys.stderr)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
