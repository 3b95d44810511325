"""``raft_server``: runs all nodes of a configuration file, or one of them."""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import signal
import subprocess
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from types import FrameType

from kvtop.commands.store.endpoints import fail, read_config
from kvtop.commands.store.running_servers import CONFIG_OPTION
from kvtop.config.settings import UsageError, prepare_store_directory
from kvtop.config.values import MAX_PORT, InvalidValue, data_directory, integer, user_path
from kvtop.util.process import NODE_MODULE, module_command
from kvtop.util.signals import not_ignored, note_signal, stop_ignoring
from kvtop.workload.clerk.clerk import ClerkError, discover, fetch_report
from kvtop.workload.raft.membership import refuse_removed
from kvtop.workload.raft.types import ChangeRefused
from kvtop.workload.rpc.addresses import NodeAddress, read_addresses
from kvtop.workload.status import NodeReport
from kvtop.workload.storage.backup import check_can_restore, restore
from kvtop.workload.storage.directory import (
    Identity,
    is_node_directory,
    lock_directory,
    read_identity,
)
from kvtop.workload.storage.snapshots import DamagedSnapshot, open_snapshot
from kvtop.workload.supervisor.cluster_config import ClusterConfig

_POLL_SECONDS = 0.1
_STOP_TIMEOUT_SECONDS = 5.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = (
        "Run every node of a configuration file on this machine, or only one of them,\n"
        "until Ctrl-C. The file has nodeNip=HOST and nodeNport=PORT lines, or is TOML\n"
        "with [[node]] tables of host and port."
    )
    parser.add_argument(
        "-f",
        "--config",
        type=user_path,
        required=True,
        metavar="FILE",
        help="file with hosts and ports of the nodes",
    )
    parser.add_argument("--node", type=integer(0, 9999), metavar="N", help="run only this node")
    parser.add_argument("--join", action="store_true", help="with --node: join a running cluster")
    parser.add_argument(
        "--force-new-cluster",
        action="store_true",
        help="with --node, once: continue with only this node, after losing the others",
    )
    parser.add_argument(
        "--skip-entry",
        type=integer(1, 1 << 62),
        metavar="N",
        help="once: skip log entry N, if applying it crashes every node",
    )
    parser.add_argument(
        "--restore",
        type=user_path,
        metavar="BACKUP",
        help="start a new cluster from a file of kvtop kv backup",
    )
    parser.add_argument(
        "--dir",
        type=data_directory,
        metavar="DIR",
        help="data directory (default: kvtop-data next to FILE)",
    )
    parser.add_argument(
        "--resp-port",
        type=integer(1, MAX_PORT),
        default=0,
        metavar="PORT",
        help="serve the Redis protocol; node N listens on PORT + N (use redis-cli -c)",
    )


def _check_arguments(arguments: argparse.Namespace, config: ClusterConfig) -> None:
    if arguments.node is not None and arguments.node not in config.nodes:
        raise UsageError(f"{arguments.config} does not define node {arguments.node}.")
    if arguments.join and arguments.node is None:
        raise UsageError("--join needs --node N: nodes join one at a time.")
    if arguments.force_new_cluster and arguments.node is None:
        raise UsageError("--force-new-cluster needs --node N, the node whose data is kept.")
    if arguments.resp_port and arguments.resp_port + (last := max(config.nodes)) > MAX_PORT:
        raise UsageError(f"--resp-port must be at most {MAX_PORT - last}: node N adds N to it.")
    if arguments.restore:
        try:
            arguments.restore.open("rb").close()
        except OSError as error:
            raise UsageError(
                f"cannot read {arguments.restore}: {error.strerror}; "
                "--restore needs a file of kvtop kv backup."
            ) from None


def run(arguments: argparse.Namespace) -> int:
    """Start the nodes and wait for them. Raises UsageError for bad input."""
    config = read_config(arguments.config)
    _check_arguments(arguments, config)
    directory = arguments.dir or _configured_directory(config, arguments.config)
    if is_node_directory(directory):  # The nodes would start empty, in subdirectories of it.
        raise UsageError(f"{directory} is the directory of one node; name the directory above it.")
    prepare_store_directory(directory)
    nodes = sorted(config.nodes) if arguments.node is None else [arguments.node]
    _check_not_running(directory, nodes)
    commands = {node: _node_command(arguments, config, node, directory) for node in nodes}
    try:
        if arguments.restore:
            _restore(arguments.restore, config, directory, nodes)
        # A node that has joined before only needs to restart.
        if arguments.join and read_identity(directory / f"node{arguments.node}") is None:
            commands[arguments.node] += asyncio.run(_join_options(config, arguments.node))
    except ChangeRefused as error:
        raise UsageError(f"{error}.") from None
    except (ClerkError, DamagedSnapshot, OSError, ValueError) as error:
        return fail(error)
    return _run_nodes(commands)


def _configured_directory(config: ClusterConfig, path: Path) -> Path:
    """Return the data directory of the config file at ``path``. Raises UsageError."""
    if config.directory is None:
        return path.parent / "kvtop-data"
    try:
        return data_directory(str(config.directory), base=path.parent)
    except InvalidValue as error:
        raise UsageError(f"{path}: dir {error}.") from None


def _check_not_running(directory: Path, nodes: list[int]) -> None:
    try:
        for node in nodes:
            lock_directory(directory / f"node{node}").close()
    except OSError as error:
        raise UsageError(str(error)) from None


def _node_command(
    arguments: argparse.Namespace, config: ClusterConfig, node: int, directory: Path
) -> list[str]:
    peers = _format_peers(config.addresses)
    command = [*module_command(NODE_MODULE), "--id", str(node), "--peers", peers]
    command += ["--dir", str(directory / f"node{node}"), "--cluster", str(_cluster_id(peers))]
    command += ["--status-port", str(config.nodes[node].status_port), "--parent", str(os.getpid())]
    command += [CONFIG_OPTION, str(arguments.config.resolve())]
    resp_addresses = _resp_addresses(config, arguments.resp_port)
    if node in resp_addresses:
        command += ["--resp", _format_peers(resp_addresses)]
    if arguments.force_new_cluster:
        command.append("--force-new-cluster")
    if arguments.skip_entry:
        command += ["--skip-entry", str(arguments.skip_entry)]
    return command


def _resp_addresses(config: ClusterConfig, base_port: int) -> dict[int, str]:
    addresses = {}
    for node, settings in config.nodes.items():
        if settings.resp_port or base_port:
            addresses[node] = f"{settings.address.host}:{settings.resp_port or base_port + node}"
    return addresses


def _cluster_id(text: str) -> int:
    """Hash ``text`` to a 63-bit ID, so that hosts with the same configuration get the same ID."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 1


def _restore(path: Path, config: ClusterConfig, directory: Path, nodes: list[int]) -> None:
    """Restore all nodes, or none if the backup or a directory is refused with a UsageError."""
    try:
        backup = open_snapshot(path)
        for node in nodes:
            check_can_restore(directory / f"node{node}")
    except (DamagedSnapshot, ValueError) as error:
        raise UsageError(str(error)) from None
    # A new cluster ID keeps nodes with the old data from joining.
    cluster = _cluster_id(f"{_format_peers(config.addresses)} {backup.checksum}")
    voters = tuple(sorted(config.nodes))
    for node in nodes:
        restore(backup, directory / f"node{node}", Identity(node, cluster, voters))


async def _join_options(config: ClusterConfig, node: int) -> list[str]:
    """Return the flags that make a node join the running cluster.

    Raises ClerkError, or ChangeRefused if the node's number was removed from the cluster.
    """
    others = [address for other, address in config.addresses.items() if other != node]
    if not others:
        raise ClerkError(f"node {node} is the only node in the file: nothing to join")
    cluster = await discover(others)
    for report in await asyncio.gather(*map(fetch_report, others), return_exceptions=True):
        if isinstance(report, NodeReport) and report.cluster == cluster.cluster:
            refuse_removed(node, report.removed)
    peers = read_addresses(cluster) | {node: config.nodes[node].address}
    return ["--join", "--cluster", str(cluster.cluster), "--peers", _format_peers(peers)]


def _format_peers(peers: Mapping[int, NodeAddress | str]) -> str:
    return ",".join(f"{node}={address}" for node, address in sorted(peers.items()))


def _print_profiling_hint(pids: Mapping[int, int]) -> None:
    """Print how to profile the nodes, since their parent process only waits for them."""
    nodes = ", ".join(f"node{node} (PID {pid})" for node, pid in pids.items())
    print(
        f"Started {nodes}.\n"
        f"This process (PID {os.getpid()}) only waits for them. To profile them, run one of:\n"
        f"  perf record -F 99 -g -p {','.join(map(str, pids.values()))} -- sleep 30\n"
        f"  kvtop -p {os.getpid()}",
        flush=True,
    )


def _run_nodes(commands: dict[int, list[str]]) -> int:
    received: list[int] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        received.append(number)

    for number in not_ignored(signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, on_signal)
    running = {
        node: subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            process_group=0,
            preexec_fn=lambda: stop_ignoring(signal.SIGTERM),
        )
        for node, command in commands.items()
    }
    try:
        _print_profiling_hint({node: child.pid for node, child in running.items()})
        while running and not received:
            time.sleep(_POLL_SECONDS)
            for node in [node for node, child in running.items() if child.poll() is not None]:
                code = running.pop(node).returncode
                outcome = f"was killed by signal {-code}" if code < 0 else "exited"
                fail(f"node{node} {outcome}. To start it again, add --node {node} to this command.")
    finally:
        _stop(running.values())
    return note_signal(received[0]) if received else 1


def _stop(children: Collection[subprocess.Popen[bytes]]) -> None:
    for child in children:
        child.terminate()
    for child in children:
        try:
            child.wait(_STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()
