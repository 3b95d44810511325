"""A cluster of etcd: how its members start, and which of them leads."""

from __future__ import annotations

import asyncio
import json
import os
import random
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from kvtop.util.http_client import HttpConnection, HttpError
from kvtop.workload.etcd.api import fetch_status, get
from kvtop.workload.process import module_command
from kvtop.workload.supervisor.plan import Plan, client_commands, free_ports
from kvtop.workload.supervisor.protocol import Serving, Start, to_json

PORTS_FILE = "etcd-cluster.json"
"""It lies beside the members' data, which is good only with the same ports."""


@dataclass(frozen=True, slots=True)
class MemberPorts:
    """The ports of all members on which they listen to clients, and to their peers."""

    token: str
    """Tells this cluster from others."""
    clients: tuple[int, ...]
    peers: tuple[int, ...]


def make_etcd_plan(options: Start, directory: Path, interval: float) -> Plan:
    """Plan members with their data in ``directory``. Raises ValueError, OSError."""
    members = load_ports(directory, options)
    # Members tell their status at the port for clients.
    ports = {f"node{node}": (port, port) for node, port in enumerate(members.clients)}
    commands = {name: member_command(members, n, directory) for n, name in enumerate(ports)}
    if not options.no_stress:
        targets = ",".join(f"{n}=127.0.0.1:{port}" for n, port in enumerate(members.clients))
        commands |= client_commands(options, targets, interval)
    return Plan(ports, commands, controlled=frozenset(commands.keys() - ports.keys()))


def load_ports(directory: Path, options: Start) -> MemberPorts:
    """Read the ports from ``directory``, or choose new ones. Raises ValueError, OSError."""
    path = directory / PORTS_FILE
    try:
        data = json.loads(path.read_text())
        members = MemberPorts(str(data["token"]), tuple(data["clients"]), tuple(data["peers"]))
    except FileNotFoundError:
        clients = free_ports(options.nodes)
        token = f"kvtop-{random.getrandbits(64):016x}"
        members = MemberPorts(token, tuple(clients), tuple(free_ports(options.nodes, clients)))
        path.write_text(json.dumps(asdict(members)) + "\n")
    except (ValueError, KeyError, TypeError):
        raise ValueError(f"{path} is damaged: remove {directory} to start anew") from None
    count = len(members.clients)
    if count != options.nodes:
        raise ValueError(f"{directory} holds {count} members of etcd, not {options.nodes}")
    return members


def member_command(ports: MemberPorts, node: int, directory: Path) -> list[str]:
    client = f"http://127.0.0.1:{ports.clients[node]}"
    peer = f"http://127.0.0.1:{ports.peers[node]}"
    members = ",".join(f"node{n}=http://127.0.0.1:{port}" for n, port in enumerate(ports.peers))
    return [
        *(*module_command("kvtop.workload.process"), str(os.getpid())),
        *("etcd", "--name", f"node{node}", "--data-dir", str(directory / f"node{node}")),
        *("--listen-client-urls", client, "--advertise-client-urls", client),
        *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        *("--initial-cluster", members, "--initial-cluster-token", ports.token),
        # Without these, the history of all keys fills the default quota of 2 GiB in half an hour.
        *("--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1m"),
        *("--quota-backend-bytes", str(8 << 30)),
        *("--logger", "zap", "--log-outputs", "stderr", "--log-level", "info"),
    ]


_TIMEOUT_SECONDS = 1.0


def watch_leaders(ports: Mapping[str, int]) -> int:
    """Ask the members who leads, in a thread.

    Return a file descriptor, from which comes a `Serving` event for each leader that can write.
    """
    reading, writing = os.pipe()
    members = {name: HttpConnection("127.0.0.1", port) for name, port in ports.items()}

    async def watch() -> None:
        last_term = 0
        while True:
            for name, member in members.items():
                with suppress(HttpError):
                    status = await fetch_status(member, _TIMEOUT_SECONDS)
                    if status.leader == status.member and status.term > last_term:
                        # This read needs a majority and an entry committed in the term.
                        await get(member, b"\0", _TIMEOUT_SECONDS)
                        last_term = status.term
                        event = Serving(time.monotonic(), name, last_term)
                        os.write(writing, to_json(event).encode() + b"\n")
            await asyncio.sleep(0.25)

    threading.Thread(target=lambda: asyncio.run(watch()), daemon=True).start()
    return reading
