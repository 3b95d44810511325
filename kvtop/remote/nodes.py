"""Watches an external cluster whose configuration file places its nodes on other hosts.

`RemoteSession` packs the part of the configuration that each host needs. The agent there unpacks
it, and runs a `NodesSession` to find the nodes.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from kvtop.collectors.cluster.external import ExternalClusterCollector
from kvtop.config.values import Address
from kvtop.remote.sending import SendingSession
from kvtop.session.cluster import WatchedSession
from kvtop.workload.external.monitor import ExternalStore

_WARN_AFTER_SECONDS = 20.0
"""A host may have only followers, so wait longer than usual before warning of a missing leader."""


class NodesSession(WatchedSession, SendingSession):
    """Profiles the nodes of an external cluster that run on this host."""

    may_be_down = False
    """Whether to wait for the nodes if none is running, rather than fail."""

    def _make_status_collector(self) -> ExternalClusterCollector:
        assert self._external_store is not None
        collector = ExternalClusterCollector(
            self._external_store, Path(self.config.cluster), self._on_members_changed
        )
        collector.warn_after_seconds = _WARN_AFTER_SECONDS
        collector.may_be_down = self.may_be_down
        return collector


def pack_store(store: ExternalStore) -> dict[Address, dict[str, Any]]:
    """Return, for each host, what its agent needs to find its nodes, as JSON values."""
    nodes_by_host: dict[Address, list[str]] = {}
    for node, host in zip(store.nodes, store.hosts, strict=True):
        nodes_by_host.setdefault(Address.parse(host), []).append(node)
    shared = {
        "find": store.find,
        "file": store.file,
        "status": dict(store.status),
        "log": {role: pattern.pattern for role, pattern in store.log.items()},
        "may_be_down": False,
    }
    return {address: {**shared, "nodes": nodes} for address, nodes in nodes_by_host.items()}


def unpack_store(raw: dict[str, Any]) -> ExternalStore:
    """Rebuild one host's part of the configuration from the output of `pack_store`."""
    log = {role: re.compile(pattern) for role, pattern in raw["log"].items()}
    return ExternalStore(
        tuple(raw["nodes"]), find=raw["find"], log=log, file=raw["file"], status=raw["status"]
    )
