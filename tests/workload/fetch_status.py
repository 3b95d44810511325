"""Asks a node for its status, as the tests' own client."""

from __future__ import annotations

from http import HTTPStatus

from kvtop.util.http_client import HttpConnection, HttpError
from kvtop.workload.status import NodeReport


async def fetch_status(host: str, port: int, timeout: float = 1.0) -> NodeReport:
    """Fetch the report of a node. Raises HttpError."""
    # A node refuses Host names that it does not know, and ours may be a DNS alias.
    connection = HttpConnection(host, port, host_header="localhost")
    try:
        response = await connection.get("/status", timeout)
        if response.status != HTTPStatus.OK:
            raise ValueError(f"HTTP status {response.status}")
        return NodeReport.from_json(response.json())
    except ValueError as error:
        raise HttpError(f"no report from {connection}: {error}") from None
    finally:
        connection.close()
