"""Watches nodes of a user's own store on other machines: those that its file names as ``hosts``.

`RemoteSession` packs what the agent on each host needs; there a `NodesSession` finds the nodes.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from kvtop.collectors.cluster.external import ExternalClusterCollector
from kvtop.config.values import Address
from kvtop.remote.agent import SendingSession
from kvtop.session.cluster import WatchedSession
from kvtop.workload.external.monitor import ExternalStore


class NodesSession(WatchedSession, SendingSession):
    may_be_down = False
    """Whether to wait for nodes if none runs now, instead of an error."""

    def _make_status_collector(self) -> ExternalClusterCollector:
        assert self._external_store is not None
        collector = ExternalClusterCollector(
            self._external_store, Path(self.config.cluster), self._on_members_changed
        )
        collector.warn_after_seconds = 20.0
        collector.may_be_down = self.may_be_down
        return collector


def pack_store(store: ExternalStore) -> dict[Address, dict[str, Any]]:
    """Return what the agent on each host needs to find its nodes."""
    stores: dict[Address, dict[str, Any]] = {}
    for node, host in zip(store.nodes, store.hosts, strict=True):
        nodes = stores.setdefault(Address.parse(host), {"nodes": [], "may_be_down": False})
        nodes["nodes"].append(node)
        nodes |= {"find": store.find, "file": store.file, "status": dict(store.status)}
        nodes["log"] = {role: pattern.pattern for role, pattern in store.log.items()}
    return stores


def unpack_store(raw: dict[str, Any]) -> ExternalStore:
    log = {role: re.compile(pattern) for role, pattern in raw["log"].items()}
    return ExternalStore(
        tuple(raw["nodes"]), find=raw["find"], log=log, file=raw["file"], status=raw["status"]
    )
