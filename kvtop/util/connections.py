"""What both the polling of sockets and its analysis assume about connections."""

from __future__ import annotations

DNS_PORT_SUFFIX = ":53"
"""The end of a DNS server's address."""
