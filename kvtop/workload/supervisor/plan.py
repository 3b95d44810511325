"""What the supervisor starts: the command line of every node and of every process of clients."""

from __future__ import annotations

import json
import os
import random
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kvtop.workload.process import module_command
from kvtop.workload.supervisor.protocol import Start

LAUNCHER = "start"
"""The name of the program that starts all nodes of somebody's own store, if one does."""
PYTHON_WITH_JIT = module_command("kvtop.workload.supervisor.traced", "-X", "perf_jit")
PYTHON_WITHOUT_JIT = module_command("kvtop.workload.supervisor.traced")


@dataclass(frozen=True, slots=True)
class Plan:
    ports: dict[str, tuple[int, int]]
    """The port and the status port by the name of the node."""
    commands: dict[str, list[str]]
    directory: Path | None = None
    """Where they run; None for the supervisor's own."""
    controlled: frozenset[str] = frozenset()
    """The children that read commands from their standard input (`control.py`)."""


def make_plan(options: Start, directory: Path, interval: float) -> Plan:
    """Plan kvtop's own store; clients report every ``interval`` seconds. Raises OSError."""
    node_ports = free_ports(options.nodes)
    status_ports = free_ports(options.nodes, node_ports)
    peers = ",".join(f"{node}=127.0.0.1:{port}" for node, port in enumerate(node_ports))
    cluster = cluster_id(directory)
    python = _python_with_frames(options)
    commands = {
        f"node{node}": [
            *(*python, "kvtop.workload.node.main", "--id", str(node), "--peers", peers),
            *("--dir", str(directory / f"node{node}"), "--status-port", str(status_ports[node])),
            *("--cluster", str(cluster), "--parent", str(os.getpid()), "--control"),
            *(("--trace",) if options.trace else ()),
        ]
        for node in range(options.nodes)
    }
    if not options.no_stress:
        commands |= client_commands(options, peers, interval)
    pairs = zip(node_ports, status_ports, strict=True)
    ports = {f"node{node}": pair for node, pair in enumerate(pairs)}
    return Plan(ports, commands, controlled=frozenset(commands))


def _python_with_frames(options: Start) -> list[str]:
    """Return the command that runs a module; perf sees its Python functions if they are wanted."""
    return PYTHON_WITH_JIT if options.python_frames == "jit" else PYTHON_WITHOUT_JIT


def client_commands(options: Start, targets: str, interval: float) -> dict[str, list[str]]:
    processes = min(2, options.clients)
    task = {
        "parent": os.getpid(),
        "targets": targets,
        "cluster": options.cluster,
        "interval": interval,
        "total_rate": options.rate,
        "total_clients": options.clients,
        "trace": options.trace and options.cluster == "raft",
    }
    commands = {}
    for number in range(processes):
        clients = (options.clients + processes - 1 - number) // processes
        mix = {
            "clients": clients,
            "reads": options.mix[0],
            "writes": options.mix[1],
            "value_size": options.value_size,
            "keys": options.keys,
        }
        program = "kvtop.workload.clerk.stress", json.dumps(task | {"mix": mix})
        commands[f"client{number}"] = [*_python_with_frames(options), *program]
    return commands


def cluster_id(directory: Path) -> int:
    """Return the id of the cluster whose data is in ``directory``; make it at the first start."""
    path = directory / "cluster-id"
    try:
        return int(path.read_text())
    except FileNotFoundError:
        new_id = random.getrandbits(63)
        path.write_text(f"{new_id}\n")
        return new_id


def free_ports(count: int, taken: Sequence[int] = ()) -> list[int]:
    """Return ports of 127.0.0.1 that nobody listens on. Raises OSError if there are too few.

    Another process may take one before its node does. Then the node says so and exits.
    """
    free: list[int] = []
    # The kernel itself hands out ports from 32,768 on.
    for port in random.sample(range(15_000, 32_000), 2000):
        if len(free) == count:
            break
        if port in taken:
            continue
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        free.append(port)
    if len(free) < count:
        raise OSError("there are no free loopback ports")
    return free
