"""``kvtop server``: run the nodes of a configuration file, or one of them."""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from types import FrameType

from kvtop.cli.store.endpoints import fail, read_config
from kvtop.cli.store.running_servers import CONFIG_OPTION, NODE_MODULE
from kvtop.config.settings import UsageError, prepare_store_directory
from kvtop.config.values import integer
from kvtop.workload.clerk.clerk import ClerkError, discover
from kvtop.workload.process import module_command
from kvtop.workload.rpc.peers import NodeAddress, read_addresses
from kvtop.workload.storage.backup import restore
from kvtop.workload.storage.directory import Identity, lock_directory, read_identity
from kvtop.workload.storage.snapshots import DamagedSnapshot, open_snapshot
from kvtop.workload.supervisor.cluster_config import ClusterConfig


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Run every node of a configuration file on this machine, or only one of them,\n"
        "until Ctrl-C. The file has nodeNip=HOST and nodeNport=PORT lines, or is TOML\n"
        "with [[node]] tables of host and port."
    )
    parser.add_argument(
        "-f",
        "--config",
        type=Path,
        required=True,
        metavar="FILE",
        help="file with hosts and ports of the nodes",
    )
    parser.add_argument("--node", type=integer(0, 9999), metavar="N", help="run only this node")
    parser.add_argument("--join", action="store_true", help="with --node: join a running cluster")
    parser.add_argument(
        "--force-new-cluster",
        action="store_true",
        help="with --node, once: go on with this node alone, the others are lost",
    )
    parser.add_argument(
        "--skip-entry",
        type=integer(1, 1 << 62),
        metavar="N",
        help="once: do not apply entry N of the log, at which all nodes fail",
    )
    parser.add_argument(
        "--restore",
        type=Path,
        metavar="BACKUP",
        help="start a new cluster with the data of kvtop kv backup",
    )
    parser.add_argument(
        "--dir", type=Path, metavar="DIR", help="data directory (kvtop-data beside FILE)"
    )
    parser.add_argument(
        "--resp-port",
        type=integer(1, 65535),
        default=0,
        metavar="PORT",
        help="RESP server of node N on PORT + N",
    )


def _check_node(arguments: argparse.Namespace, config: ClusterConfig) -> None:
    if arguments.node is not None and arguments.node not in config.nodes:
        raise UsageError(f"{arguments.config}: names no node {arguments.node}.")
    if arguments.join and arguments.node is None:
        raise UsageError("--join needs --node N: nodes join one at a time.")
    if arguments.force_new_cluster and arguments.node is None:
        raise UsageError("--force-new-cluster needs --node N: the one whose data is kept.")


def run(arguments: argparse.Namespace) -> int:
    config = read_config(arguments.config)
    _check_node(arguments, config)
    directory = arguments.dir or config.directory or arguments.config.parent / "kvtop-data"
    prepare_store_directory(directory)
    chosen = sorted(config.nodes) if arguments.node is None else [arguments.node]
    try:
        for node in chosen:
            lock_directory(directory / f"node{node}").close()
    except OSError as error:
        raise UsageError(str(error)) from None
    commands = {node: node_command(config, node, directory, arguments.resp_port) for node in chosen}
    for command in commands.values():
        command += [CONFIG_OPTION, str(arguments.config.resolve())]
    if arguments.force_new_cluster:
        commands[arguments.node].append("--force-new-cluster")
    if arguments.skip_entry:
        for command in commands.values():
            command += ["--skip-entry", str(arguments.skip_entry)]
    if arguments.restore:
        try:
            _restore(arguments.restore, config, directory, chosen)
        except (DamagedSnapshot, OSError, ValueError) as error:
            return fail(error)
    if arguments.join:
        try:
            if read_identity(directory / f"node{arguments.node}") is None:
                joining = _join_command(commands[arguments.node], config, arguments.node)
                commands = {arguments.node: asyncio.run(joining)}
        except (ClerkError, ValueError) as error:
            return fail(error)
    return _run_nodes(commands)


def node_command(config: ClusterConfig, node: int, directory: Path, resp_base: int) -> list[str]:
    own = config.nodes[node]
    book = _listed(config.addresses)
    command = [*module_command(NODE_MODULE), "--id", str(node), "--peers", book]
    command += ["--dir", str(directory / f"node{node}"), "--cluster", str(_cluster_id(book))]
    command += ["--status-port", str(own.status_port), "--parent", str(os.getpid())]
    resp = {n: c.resp_port or (resp_base + n if resp_base else 0) for n, c in config.nodes.items()}
    if resp[node]:
        served = (f"{n}={config.nodes[n].address.host}:{port}" for n, port in resp.items() if port)
        command += ["--resp", ",".join(served)]
    return command


def _cluster_id(text: str) -> int:
    """An id that is the same on all machines with the same file."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 1


def _restore(path: Path, config: ClusterConfig, directory: Path, chosen: list[int]) -> None:
    backup = open_snapshot(path)
    # Another cluster id, so that nodes with old data cannot join.
    cluster = _cluster_id(f"{_listed(config.addresses)} {backup.checksum}")
    voters = tuple(sorted(config.nodes))
    for node in chosen:
        restore(backup, directory / f"node{node}", Identity(node, cluster, voters))


async def _join_command(command: list[str], config: ClusterConfig, node: int) -> list[str]:
    """Add the running cluster's id and addresses to the command of a node. Raises ClerkError."""
    others = [address for other, address in config.addresses.items() if other != node]
    if not others:
        raise ClerkError(f"there is no node but node {node}: nothing to join")
    cluster = await discover(others)
    book = read_addresses(cluster) | {node: config.nodes[node].address}
    return [*command, "--join", "--cluster", str(cluster.cluster), "--peers", _listed(book)]


def _listed(book: Mapping[int, NodeAddress]) -> str:
    return ",".join(f"{node}={address}" for node, address in sorted(book.items()))


def _print_profiling_hint(pids: Mapping[int, int]) -> None:
    """Print the nodes' PIDs: ``perf record -p`` of this process would get no samples."""
    nodes = ", ".join(f"node{node} (PID {pid})" for node, pid in pids.items())
    print(
        f"Started {nodes}.\n"
        f"This process (PID {os.getpid()}) only waits for them. To profile them, run one of:\n"
        f"  perf record -F 99 -g -p {','.join(map(str, pids.values()))} -- sleep 30\n"
        f"  kvtop -p {os.getpid()}",
        flush=True,
    )


def _run_nodes(commands: dict[int, list[str]]) -> int:
    """Run nodes until a signal comes or none is left; returns the exit code."""
    received: list[int] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        received.append(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, on_signal)
    running = {
        node: subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, process_group=0
        )
        for node, command in commands.items()
    }
    try:
        _print_profiling_hint({node: child.pid for node, child in running.items()})
        while running and not received:
            time.sleep(0.1)
            for node in [node for node, child in running.items() if child.poll() is not None]:
                code = running.pop(node).returncode
                ending = f"was killed by signal {-code}" if code < 0 else "ended"
                fail(f"node{node} {ending}. To start it again, add --node {node} to this command.")
    finally:
        for child in running.values():
            child.terminate()
        for child in running.values():
            try:
                child.wait(5.0)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
    return 128 + received[0] if received else 1
