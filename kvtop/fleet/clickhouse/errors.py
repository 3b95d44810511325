"""The errors of a ClickHouse store. Their messages never contain credentials."""

from __future__ import annotations

from kvtop.config.settings import UsageError


class StoreError(UsageError):
    """The URL, the credentials, the tables or a response are wrong. Waiting will not fix it."""


class UnavailableError(StoreError):
    """A server is down or overloaded, so that the same request may succeed later."""


class RejectedDataError(StoreError):
    """The rows of an insert are malformed or too large. Other rows may be accepted."""


class ResultTooLargeError(StoreError):
    """A query's result exceeds the client's size limit. A smaller query may succeed."""


class UnknownSettingError(StoreError):
    """The server is too old to know one of a request's settings."""
