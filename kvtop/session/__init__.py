"""What happens in a run: who is measured, what measures, and where it is kept."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvtop.config.settings import Config
    from kvtop.session.local import LocalSession
    from kvtop.workload.external.monitor import ExternalStore


def make_session(config: Config) -> LocalSession:
    # Imported only here, so that --attach has data sooner.
    if config.attaches and not config.endpoints:
        from kvtop.session.local import AttachedSession

        return AttachedSession(config)
    from kvtop.session.cluster import ClusterSession, WatchedSession

    store = load_external_store(config)
    watches = config.endpoints or (store is not None and store.find)
    return (WatchedSession if watches else ClusterSession)(config, store)


def load_external_store(config: Config) -> ExternalStore | None:
    """Read the file of ``--cluster``, if one is given."""
    if config.attaches or config.endpoints or not config.cluster.endswith(".toml"):
        return None
    from kvtop.session.cluster_kinds import load_own

    return load_own(config)
