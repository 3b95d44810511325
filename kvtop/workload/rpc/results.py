"""Reads ``kv.Result`` messages, and converts them to and from their form in snapshots."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from kvtop.workload.rpc import kv_pb2 as kv

EXECUTED_STATUSES = (kv.OK, kv.NO_KEY, kv.MISMATCH)
"""The statuses of a request that the leader has executed. Any other says nothing about the data."""


def parse_result(data: bytes) -> kv.Result:
    """Parse a node's response. Raises DecodeError if it is malformed, empty or truncated."""
    result = kv.Result.FromString(data)
    if result.status == kv.NO_STATUS:
        raise DecodeError("the response has no status")
    return result


def to_saved_result(data: bytes) -> bytes:
    """Convert a session's serialized ``kv.Result`` to a serialized ``kv.SavedResult``."""
    result = parse_result(data)
    error = kv.NO_STATUS if result.status == kv.OK else result.status
    saved = kv.SavedResult(error=error, message=result.message, number=result.number)
    return saved.SerializeToString()


def from_saved_result(data: bytes) -> bytes:
    """Reverse `to_saved_result`."""
    saved = kv.SavedResult.FromString(data)
    result = kv.Result(status=saved.error or kv.OK, message=saved.message, number=saved.number)
    return result.SerializeToString()
