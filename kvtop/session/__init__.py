"""Runs one profiling session, live or replayed.

A session finds or starts its targets, launches the collectors, and feeds their events into the run
state. Screens and commands use it only through the interface in `base`.

Imports inside functions are deliberate: they shorten the time to the first sample.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvtop.collectors.cluster.description import Description
    from kvtop.config.settings import Config
    from kvtop.session.live import LiveSession


def make_session(config: Config) -> LiveSession:
    """Return the kind of live session that the options ask for. It has not been started yet."""
    if config.all:
        from kvtop.session.machine import MachineSession

        return MachineSession(config)
    description = None if config.attaches or config.endpoints else _store_to_start(config)
    if description is None:
        from kvtop.session.live import AttachedSession

        return AttachedSession(config)
    from kvtop.session.cluster.started import ClusterSession

    return ClusterSession(config, description)


def _store_to_start(config: Config) -> Description | None:
    """Return None if ``--cluster`` describes a store that kvtop can only find."""
    from kvtop.config.values import BUILT_IN_STORES
    from kvtop.session.cluster.running import read_description
    from kvtop.session.cluster.started_store import store_directory

    description = read_description(config.cluster, store_directory(config))
    can_start = config.cluster in BUILT_IN_STORES or description.settings.start
    return description if can_start else None
