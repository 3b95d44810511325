"""``kv_stress_test``: runs a fixed number of operations against a cluster and times them."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from typing import Any

from kvtop.commands.store.endpoints import add_target_arguments, fail, find_cluster, read_config
from kvtop.commands.store.running_servers import running_configs
from kvtop.config.settings import OPTIONS, Config, UsageError
from kvtop.config.values import integer
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text
from kvtop.workload.clerk.clerk import ClerkError
from kvtop.workload.clerk.load import Mix
from kvtop.workload.clerk.stress_worker import StressFailed, run_load
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import ClusterError, TemporaryCluster

_SHARED_OPTIONS = ("mix", "value_size", "keys")
"""The options that this command shares with the dashboard's stress clients, including their
defaults."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = (
        "Run a fixed number of reads and writes and print throughput and latencies.\n"
        "Without a target, use the cluster that raft_server is running for this user.\n"
        "If there is none, start a temporary cluster of three nodes."
    )
    add_target_arguments(parser)
    add = parser.add_argument
    add("--temporary", action="store_true", help="start a temporary cluster even if one is running")
    defaults = Config()
    add(
        "--threads",
        type=integer(1, 1024),
        default=defaults.clients,
        metavar="N",
        help="concurrent clients (default: %(default)s)",
    )
    add(
        "--operations",
        type=integer(1, 1_000_000_000),
        default=10_000,
        metavar="N",
        help="operations per client (default: %(default)s)",
    )
    for option in OPTIONS:
        if option.name in _SHARED_OPTIONS:
            default = getattr(defaults, option.name)
            add(
                option.flag,
                type=option.parse,
                default=default,
                metavar=option.metavar,
                help=option.help,
            )
    add(
        "--distribution",
        choices=("uniform", "zipf"),
        default="uniform",
        help="key distribution (default: %(default)s)",
    )
    add(
        "--pipeline",
        type=integer(1, 1024),
        default=1,
        metavar="N",
        help="operations in flight per client (default: %(default)s)",
    )
    add("--json", action="store_true", help="print JSON")


def run(arguments: argparse.Namespace) -> int:
    """Run the load and print the result. Returns 1 if any operation failed."""
    reads, writes = arguments.mix
    load = Mix(
        clients=arguments.threads * arguments.pipeline,
        reads=reads,
        writes=writes,
        value_size=arguments.value_size,
        keys=arguments.keys,
        operations=max(1, arguments.operations // arguments.pipeline),
        zipf=arguments.distribution == "zipf",
    )
    result = {"threads": arguments.threads, "pipeline": arguments.pipeline}
    try:
        addresses = _choose_cluster(arguments)
        with contextlib.ExitStack() as stack:
            if addresses is None:
                start = Start(no_stress=True)
                addresses = stack.enter_context(TemporaryCluster(start)).addresses
            total = arguments.threads * arguments.operations
            per_client = f"{arguments.operations:,} per client"
            print(f"Running {total:,} operations ({per_client}).", file=sys.stderr)
            result |= run_load(addresses, load)
    except (ClerkError, ClusterError, StressFailed) as error:
        return fail(error)
    print(json.dumps(result) if arguments.json else _as_text(result))
    return 1 if result["errors"] else 0


def _choose_cluster(arguments: argparse.Namespace) -> dict[int, NodeAddress] | None:
    if arguments.temporary:
        if arguments.config or arguments.target:
            raise UsageError("--temporary starts its own cluster; remove --config and --target.")
        print("Using a temporary cluster.", file=sys.stderr)
        return None
    addresses = find_cluster(arguments)
    cluster = "the cluster"
    if addresses is None:
        configs = running_configs()
        if not configs:
            print("Using a temporary cluster, because no raft_server is running.", file=sys.stderr)
            return None
        if len(configs) > 1:
            paths = ", ".join(map(str, configs))
            raise UsageError(f"several clusters are running ({paths}): choose one with --config.")
        addresses = read_config(configs[0]).addresses
        cluster = f"the running cluster of {configs[0]}"
    nodes = ", ".join(map(str, addresses.values()))
    print(safe_text(f"Using {cluster} at {nodes}."), file=sys.stderr)
    return addresses


def _as_text(result: dict[str, Any]) -> str:
    quantiles = "  ".join(
        f"{name} {duration_text(value)}"
        for name, value in result["latency_seconds"].items()
        if value is not None
    )
    return (
        f"{result['operations']:,} operations ({result['reads']:,} reads, "
        f"{result['writes']:,} writes) by {result['threads']} clients in "
        f"{result['seconds']:.2f} s: {result['operations_per_second']:,.0f}/s, "
        f"{result['errors']:,} errors\n{quantiles}"
    )
