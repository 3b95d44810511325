"""What both the polling of sockets and its analysis assume about connections."""

from __future__ import annotations

SLOW_SECONDS = 0.05
"""A request that has waited for less than this is not considered slow."""
DNS_PORT_SUFFIX = ":53"
"""The end of a DNS server's address."""
