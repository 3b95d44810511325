"""Tells whether a connection stays on this machine, so that it may carry a secret without TLS."""

from __future__ import annotations

from ipaddress import ip_address


def is_loopback_host(host: str) -> bool:
    """Return whether a host is "localhost" or a loopback address, with or without brackets.

    Other names do not count, because DNS may answer differently when the connection is made.
    """
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"
