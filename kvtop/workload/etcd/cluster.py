"""Builds the command lines of a local etcd cluster for the supervisor to run."""

from __future__ import annotations

import json
import os
import random
from pathlib import Path

from msgspec import Struct, to_builtins

from kvtop.util.process import module_command
from kvtop.workload.supervisor.plan import Plan, client_commands, free_ports
from kvtop.workload.supervisor.protocol import Start

PORTS_FILE = "etcd-cluster.json"
"""The name of the file that stores the members' ports, next to their data. etcd can reuse that data
only with the same ports."""
_QUOTA_BYTES = 8 << 30


class MemberPorts(Struct, frozen=True):
    """The client port and the peer port of each member, by node number."""

    token: str
    """The ``--initial-cluster-token``, which keeps members of different clusters apart."""
    clients: tuple[int, ...]
    peers: tuple[int, ...]


def make_etcd_plan(options: Start, directory: Path, interval: float) -> Plan:
    """Return the command lines and ports of the etcd members and the stress clients.

    The members keep their data in ``directory``, and the clients report every ``interval`` seconds.
    Raises ValueError or OSError.
    """
    members = load_ports(directory, options)
    # etcd serves its status on the client port.
    ports = {f"node{node}": (port, port) for node, port in enumerate(members.clients)}
    commands = {name: member_command(members, node, directory) for node, name in enumerate(ports)}
    clients: dict[str, list[str]] = {}
    if not options.no_stress:
        targets = ",".join(f"{node}=127.0.0.1:{port}" for node, port in enumerate(members.clients))
        clients = client_commands(options, targets, interval)
    return Plan(ports, commands | clients, controlled=frozenset(clients))


def load_ports(directory: Path, options: Start) -> MemberPorts:
    """Read the ports saved in ``directory``, or choose free ones and save them.

    Raises OSError, or ValueError if the file is damaged or has a different number of members.
    """
    path = directory / PORTS_FILE
    try:
        data = json.loads(path.read_text())
        members = MemberPorts(str(data["token"]), tuple(data["clients"]), tuple(data["peers"]))
    except FileNotFoundError:
        members = _choose_ports(options.nodes)
        path.write_text(json.dumps(to_builtins(members)) + "\n")
    except ValueError, KeyError, TypeError:
        raise ValueError(f"{path} is damaged: remove {directory} to start over") from None
    count = len(members.clients)
    if count != options.nodes:
        raise ValueError(f"{directory} holds {count} etcd members, not {options.nodes}")
    return members


def _choose_ports(count: int) -> MemberPorts:
    client_ports = free_ports(count)
    peer_ports = free_ports(count, client_ports)
    token = f"kvtop-{random.getrandbits(64):016x}"
    return MemberPorts(token, tuple(client_ports), tuple(peer_ports))


def member_command(ports: MemberPorts, node: int, directory: Path) -> list[str]:
    """Return the command line of one member, wrapped so that it exits with this process."""
    client_url = f"http://127.0.0.1:{ports.clients[node]}"
    peer_url = f"http://127.0.0.1:{ports.peers[node]}"
    peers = ",".join(f"node{peer}=http://127.0.0.1:{port}" for peer, port in enumerate(ports.peers))
    return [
        *(*module_command("kvtop.util.process"), str(os.getpid())),
        *("etcd", "--name", f"node{node}", "--data-dir", str(directory / f"node{node}")),
        *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
        *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
        *("--initial-cluster", peers, "--initial-cluster-token", ports.token),
        # Without these, the revision history fills the default quota of 2 GiB in half an hour.
        *("--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1m"),
        *("--quota-backend-bytes", str(_QUOTA_BYTES)),
        *("--logger", "zap", "--log-outputs", "stderr", "--log-level", "info"),
    ]
