"""The errors of a ClickHouse store. Their messages never contain credentials."""

from __future__ import annotations

from kvtop.config.settings import UsageError


class StoreError(UsageError):
    """The URL, the credentials, the tables or a response are wrong. Waiting will not fix it."""


class UnavailableError(StoreError):
    """A server is down or overloaded, so that the same request may succeed later."""
