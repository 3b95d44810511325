"""Sends raw bytes to one of a node's ports, by default its RESP port."""

from __future__ import annotations

import asyncio

from kvtop.workload.node.main import Node


async def exchange(node: Node, data: bytes, end: bytes = b"", port: int = 0) -> bytes:
    """Send ``data``. Return the response up to ``end``, or else until the connection closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port or node.resp_server.port)
    writer.write(data)
    try:
        return await asyncio.wait_for(reader.readuntil(end) if end else reader.read(), 10)
    finally:
        writer.close()
