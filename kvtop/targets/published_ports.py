"""Asks docker and podman which container a published port is forwarded to.

podman keeps the mapping in its own database, and both engines can forward by iptables, nftables or
a proxy. But their ``ps`` commands print the mapping in the same format in all cases.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address

from msgspec import Struct

from kvtop.targets.rules import cgroups_of
from kvtop.util.process import die_with_parent

FORWARDERS = (
    *("docker-proxy", "dockerd", "rootlesskit"),
    *("conmon", "rootlessport", "slirp4netns", "pasta", "pasta.avx2"),
)
"""The programs that hold a published port on the host."""
_ENGINES_BY_WORD_IN_CGROUP = {"docker": "docker", "libpod": "podman"}
_SECONDS_TO_ANSWER = 10.0
_MAPPING = re.compile(
    r"\[?(?P<address>[0-9a-f.:]+)\]?:(?P<first>\d+)(-(?P<last>\d+))?->(?P<inner>\d+)(-\d+)?/tcp"
)


class PublishedPort(Struct, frozen=True):
    """The mapping of a published port on one host address to a container's port."""

    address: IPv4Address | IPv6Address
    container_id: str
    inner_port: int


def published_as(port: int, pids: Iterable[int]) -> Iterator[PublishedPort]:
    """Yield the containers to which docker or podman forward a host port.

    A container engine is asked only if one of ``pids`` runs in one of its containers, because
    asking could start an engine that is not running.
    """
    cgroups = " ".join(path for pid in pids for path in cgroups_of(pid))
    for word, engine in _ENGINES_BY_WORD_IN_CGROUP.items():
        if word in cgroups:
            yield from parse_ports(_list_ports(engine), port)


def parse_ports(listing: str, port: int) -> Iterator[PublishedPort]:
    """Yield the mappings of host port ``port`` from a container engine's listing.

    A line looks like ``ID 0.0.0.0:8080-8081->80-81/tcp, 53/udp``.
    """
    for line in listing.splitlines():
        container_id, _, mappings = line.partition(" ")
        for match in filter(None, map(_MAPPING.fullmatch, mappings.split(", "))):
            first = int(match["first"])
            if first <= port <= int(match["last"] or first):
                inner_port = int(match["inner"]) + port - first
                with suppress(ValueError):
                    yield PublishedPort(ip_address(match["address"]), container_id, inner_port)


def _list_ports(engine: str) -> str:
    try:
        return subprocess.check_output(
            [engine, "ps", "--format", "{{.ID}} {{.Ports}}"],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            errors="replace",
            timeout=_SECONDS_TO_ANSWER,
            preexec_fn=partial(die_with_parent, os.getpid()),
        )
    except OSError, subprocess.SubprocessError:
        return ""
