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
    """Convert a session's last result to its form in snapshots and backups.

    That is the form of protocol version 1, which omits OK. It is safe there, because a checksum
    protects the file. It has no ``status``, so it cannot pass for a response.
    """
    result = parse_result(data)
    if result.status != kv.OK:
        result.saved_error = result.status
    result.ClearField("status")
    return result.SerializeToString()


def from_saved_result(data: bytes) -> bytes:
    """Reverse `to_saved_result`."""
    result = kv.Result.FromString(data)
    result.status = result.saved_error or kv.OK
    result.ClearField("saved_error")
    return result.SerializeToString()
