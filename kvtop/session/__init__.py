"""Runs one profiling session, live or replayed.

A session finds or starts its targets, launches the collectors, and feeds their events into the run
state. Screens and commands use it only through the interface in `base`.

Imports inside functions are deliberate: they shorten the time to the first sample.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvtop.config.settings import Config
    from kvtop.session.live import LiveSession
    from kvtop.workload.external.monitor import ExternalStore


def make_session(config: Config) -> LiveSession:
    """Return the kind of live session that the options ask for. It has not been started yet."""
    if config.all:
        from kvtop.session.machine import MachineSession

        return MachineSession(config)
    if config.command and not config.endpoints:
        from kvtop.session.live import AttachedSession

        return AttachedSession(config)
    if config.attaches and not config.endpoints:
        return _attach(config)

    from kvtop.session.cluster import ClusterSession, WatchedSession

    store = _load_external_store(config)
    is_running_already = config.endpoints or (store is not None and store.find)
    if is_running_already:
        return WatchedSession(config, store)
    return ClusterSession(config, store)


def _attach(config: Config) -> LiveSession:
    """Return the session for the user's processes, which may be those of kvtop's own store."""
    from kvtop.collectors.cluster.store_processes import store_of
    from kvtop.session.live import AttachedSession
    from kvtop.session.selection import selection
    from kvtop.targets.attach import AttachError
    from kvtop.targets.rules import find

    criteria, store = selection(config), None
    if not criteria.is_group:
        with suppress(AttachError):  # The session will report it.
            store = store_of(find(criteria).pids)
    if store is None:
        return AttachedSession(config)
    from kvtop.session.cluster import AttachedStoreSession

    return AttachedStoreSession(config, store)


def _load_external_store(config: Config) -> ExternalStore | None:
    """Load the description of the user's store from ``--cluster FILE.toml``, if that was given."""
    if config.endpoints or not config.cluster.endswith(".toml"):
        return None
    from kvtop.session.cluster_kinds import read_store_description

    return read_store_description(config)
