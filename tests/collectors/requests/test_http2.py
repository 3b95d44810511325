"""The BPF program follows the frames of real clients and servers of HTTP/2."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvtop.collectors.bpf.tracer import Tracer
from kvtop.collectors.requests.records import Exchange
from tests.collectors.helpers import processes, read_line, send_line
from tests.collectors.requests.live import Server, analyze, serving, tracing, with_both_hooks
from tests.collectors.requests.protocols.wire import http2
from tests.environment import needs_bpf, needs_tool

pytestmark = [pytest.mark.live, needs_bpf]
needs_node = needs_tool("node")
PEER = "node", str(Path(__file__).with_name("http2_peers.js"))


@contextmanager
def peers() -> Iterator[tuple[Server, subprocess.Popen[bytes]]]:
    with processes(PEER) as (process,):
        server = Server(process, socket.AF_INET)
        with processes([*PEER, str(server.address[1])]) as (client,):
            yield server, client


def fetch(client: subprocess.Popen[bytes], path: bytes) -> None:
    send_line(client, path)
    read_line(client)


def read_until(tracer: Tracer, count: int) -> list[Exchange]:
    """Wait for some exchanges. A client can have its response before the server's hook has run."""
    exchanges: list[Exchange] = []
    while len(exchanges) < count:
        exchanges += tracer.read().exchanges
    return exchanges


@needs_node
@with_both_hooks
@pytest.mark.parametrize("is_connected", [False, True], ids=["new connection", "old connection"])
def test_overlapping_streams_are_timed_at_both_ends(
    use_socket_hooks: bool, is_connected: bool
) -> None:
    with peers() as (server, client):
        if is_connected:
            fetch(client, b"/first")
        with tracing(server, use_socket_hooks) as tracer:
            tracer.watch(client.pid)
            send_line(client, b"/held")
            fetch(client, b"/large")
            fetch(client, b"/fail")
            released = time.monotonic()
            fetch(client, b"/release")
            read_line(client)

            exchanges = read_until(tracer, 8)

    served = {exchange.name: exchange for exchange in exchanges if not exchange.is_call}
    calls = {exchange.name: exchange for exchange in exchanges if exchange.is_call}
    for side in (served, calls):
        errors = {name: exchange.is_error for name, exchange in side.items()}
        assert errors == {
            "GET /held": False,
            "GET /large": False,
            "GET /fail": True,
            "GET /release": False,
        }
        assert (
            side["GET /held"].began < side["GET /large"].ended < released < side["GET /held"].ended
        )
        assert side["GET /large"].response_bytes == 300_000
    assert all(served[name].message_id == call.message_id for name, call in calls.items())


def test_a_connection_whose_frames_cannot_be_followed_is_not_measurable() -> None:
    with serving() as server, tracing(server) as tracer:
        server.exchange(http2(1, 5, 1, b"\x82\x86\x84"))  # The response is in HTTP/1.

        stats = analyze(tracer).stats

    assert (stats.multiplexed, stats.routes) == ((f"port {server.address[1]} (HTTP/2)",), ())
