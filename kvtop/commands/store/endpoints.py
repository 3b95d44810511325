"""Finds the cluster that a command connects to, from --config, --target or KVTOP_TARGET."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from pathlib import Path

from kvtop.config.errors import UsageError
from kvtop.config.values import InvalidValue, user_path
from kvtop.util.sanitize import safe_text
from kvtop.workload.clerk.clerk import discover
from kvtop.workload.rpc.addresses import NodeAddress, parse_address, read_addresses
from kvtop.workload.supervisor.cluster_config import ClusterConfig, ConfigError, load_config

VARIABLE = "KVTOP_TARGET"


def targets(text: str) -> tuple[NodeAddress, ...]:
    """Parse ``HOST:PORT,...``."""
    try:
        return tuple(map(parse_address, text.replace(",", " ").split() or [text]))
    except ValueError as error:
        raise InvalidValue(str(error)) from None


def add_target_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options that `find_cluster` reads."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        "--config", type=user_path, metavar="FILE", help="cluster configuration file"
    )
    group.add_argument(
        "--target",
        type=targets,
        metavar="HOST:PORT,...",
        help=f"node addresses; one reachable node is enough (default: ${VARIABLE})",
    )


def find_cluster(
    arguments: argparse.Namespace, deadline: float = 5
) -> dict[int, NodeAddress] | None:
    """Return the addresses by node ID, or None if no cluster was specified.

    Raises UsageError for invalid input, and ClerkError if no node responds within the deadline.
    """
    if arguments.config is not None and arguments.target is not None:
        raise UsageError("--config and --target are mutually exclusive.")
    if arguments.config is not None:
        return read_config(arguments.config).addresses
    target = arguments.target
    if target is None and os.environ.get(VARIABLE):
        try:
            target = targets(os.environ[VARIABLE])
        except ValueError as error:
            raise UsageError(f"${VARIABLE}: {error}") from None
    return None if target is None else read_addresses(asyncio.run(discover(target, deadline)))


def read_config(path: Path) -> ClusterConfig:
    """Load a cluster configuration file. Raises UsageError."""
    try:
        return load_config(path)
    except ConfigError as error:
        raise UsageError(str(error)) from None


def fail(error: object) -> int:
    """Print why a command failed, and return the exit code 1."""
    print(f"kvtop: {safe_text(str(error))}", file=sys.stderr)
    return 1
