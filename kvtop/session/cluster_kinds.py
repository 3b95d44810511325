"""Which cluster kvtop starts: its own Raft store, etcd, or the store of the user's FILE.toml."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from kvtop.collectors.cluster.status import ClusterCollector, EtcdCollector, LogStatusCollector
from kvtop.config.settings import Config, UsageError
from kvtop.config.values import Address
from kvtop.doctor.environment import has_perf_jit
from kvtop.util.sanitize import safe_text

if TYPE_CHECKING:
    from kvtop.workload.external.monitor import ExternalStore

OLDEST_ETCD = (3, 4)
"""The first version whose gateway speaks /v3/ and whose log is JSON."""
_ETCD_IS_MISSING = (
    "etcd is not installed: run sudo apt-get install etcd-server (Debian 12, Ubuntu 24.04 and "
    "newer; before that the package is etcd), sudo dnf install etcd, or put a release of "
    "https://github.com/etcd-io/etcd/releases on the PATH."
)


@dataclass(frozen=True, slots=True)
class ClusterKind:
    """``frames`` is `RunInfo.python_frames`; ``jit``: whether Python gives perf its names."""

    title: str
    config: Config
    collector: ClusterCollector
    frames: str
    jit: bool


async def choose_kind(config: Config, own: ExternalStore | None = None) -> ClusterKind:
    if own is not None:
        from kvtop.workload.external.monitor import why_no_leader

        title = f"{len(own.nodes)}-node store of {safe_text(Path(config.cluster).name, 40)}"
        why = partial(why_no_leader, own, _directory(config))
        return ClusterKind(
            title, _with_full_paths(config), LogStatusCollector(why), "off", jit=False
        )
    has_jit = has_perf_jit()
    if config.python_frames == "jit" and not has_jit:
        raise UsageError(
            "--python-frames jit: Python frames of the cluster need Python 3.13 or newer, "
            "built with perf support."
        )
    if config.cluster == "etcd":
        return await _etcd(config)
    title = f"{config.nodes}-node Raft cluster"
    if config.python_frames == "off":
        return ClusterKind(title, config, ClusterCollector(), "off", jit=False)
    frames = "on" if has_jit else "sampled"
    return ClusterKind(title, config, ClusterCollector(), frames, has_jit)


async def _etcd(config: Config) -> ClusterKind:
    version = await asyncio.to_thread(find_etcd_version)
    # Only the clients are Python. Go keeps frame pointers and brings no unwind tables, so that
    # dwarf, which their Python frames need, would cut etcd's own stacks.
    jit = config.python_frames == "jit"
    if config.call_graph == "auto" and not jit:
        config = replace(config, call_graph="fp")
    title = f"{config.nodes}-node etcd {version}"
    return ClusterKind(title, config, EtcdCollector(), "on" if jit else "off", jit)


def find_etcd_version() -> str:
    """The version of the etcd on the PATH, as in "3.4.23"; UsageError without one that serves."""
    if shutil.which("etcd") is None:
        raise UsageError(_ETCD_IS_MISSING)
    try:
        output = subprocess.run(
            ["etcd", "--version"], capture_output=True, timeout=10, check=True, text=True
        ).stdout
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise UsageError(f"etcd does not run: {error}.") from None
    match = re.search(r"^etcd Version: ((\d+)\.(\d+)\.[\w.+-]+)", output, re.MULTILINE)
    if match is None:
        raise UsageError("etcd does not tell its version: kvtop needs etcd 3.4 or newer.")
    if (int(match[2]), int(match[3])) < OLDEST_ETCD:
        raise UsageError(f"etcd {match[1]} is too old: kvtop needs 3.4 or newer.")
    return match[1]


def load_own(config: Config) -> ExternalStore:
    """Read the file of ``--cluster``; UsageError."""
    # Imported only here, so that kvtop's own cluster has data sooner.
    from kvtop.workload.external.config import load_store
    from kvtop.workload.supervisor.cluster_config import ConfigError

    try:
        store = load_store(Path(config.cluster), _directory(config))
    except ConfigError as error:
        raise UsageError(f"{error}.") from None
    try:
        for host in store.hosts:
            Address.parse(host)
    except ValueError as error:
        raise UsageError(f"{config.cluster}: each of hosts {error}.") from None
    return store


def _directory(config: Config) -> Path:
    """The directory of the user's own store: ``--dir``, or that of its file."""
    return (config.dir or Path(config.cluster).parent).absolute()


def _with_full_paths(config: Config) -> Config:
    """Make paths absolute for the supervisor, which reads the file once more."""
    return replace(config, cluster=str(Path(config.cluster).absolute()), dir=_directory(config))
