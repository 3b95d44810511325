"""Runs one profiling session, live or replayed.

A session finds or starts its targets, launches the collectors, and feeds their events into the run
state. Screens and commands use it only through the interface in `base`. `make_session` is the one
place that asks which kind of run the options mean: a `program`, a `command`, a `machine`, or a
`cluster` that kvtop starts or watches.

Imports inside functions are deliberate: they shorten the time to the first sample.
"""

from __future__ import annotations

lazy from kvtop.collectors.cluster.description import Description
lazy from kvtop.config.settings import Config
lazy from kvtop.config.values import BUILT_IN_STORES
lazy from kvtop.session.cluster.running import may_be_cluster, read_description
lazy from kvtop.session.cluster.started import ClusterSession
lazy from kvtop.session.cluster.started_store import store_directory
lazy from kvtop.session.cluster.watched import WatchedClusterSession
lazy from kvtop.session.command import CommandSession
lazy from kvtop.session.live import LiveSession
lazy from kvtop.session.machine import MachineSession
lazy from kvtop.session.program import ProgramSession


def make_session(config: Config) -> LiveSession:
    """Return the kind of live session that the options ask for. It has not been started yet."""
    if config.all:
        return MachineSession(config)
    if config.command:
        return CommandSession(config)
    if not (config.attaches or config.endpoints) and (description := _store_to_start(config)):
        return ClusterSession(config, description)
    if may_be_cluster(config):
        return WatchedClusterSession(config)
    return ProgramSession(config)


def _store_to_start(config: Config) -> Description | None:
    description = read_description(config.cluster, store_directory(config))
    can_start = config.cluster in BUILT_IN_STORES or description.settings.start
    return description if can_start else None
