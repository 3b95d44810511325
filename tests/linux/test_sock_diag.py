"""Tests the decoding of sock_diag messages against real sockets on the loopback interface."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.linux.sock_diag import Connection, all_connections, open_netlink, unix_path, unix_peer

pytestmark = pytest.mark.live

SocketPair = tuple[socket.socket, socket.socket]


@pytest.fixture
def netlink() -> Iterator[socket.socket]:
    opened = open_netlink(os.getpid())
    assert opened is not None
    with opened:
        yield opened


@pytest.fixture
def client_and_server() -> Iterator[SocketPair]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        yield client, server


def inode_of(sock: socket.socket) -> int:
    return os.fstat(sock.fileno()).st_ino


def snapshot(netlink: socket.socket, sock: socket.socket) -> Connection:
    return next(c for c in all_connections(netlink) if c.inode == inode_of(sock))


def test_tcp_info_counts_the_bytes_and_segments_of_a_request(
    netlink: socket.socket, client_and_server: SocketPair
) -> None:
    client, server = client_and_server
    request = b"GET / HTTP/1.0\r\n\r\n"
    client.sendall(request)
    server.recv(1, socket.MSG_PEEK)

    sender, receiver = snapshot(netlink, client), snapshot(netlink, server)

    assert sender.tcp_info is not None
    assert sender.tcp_info.snd_mss == client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
    assert (sender.traffic.packets_sent, sender.traffic.packets_received) == (1, 0)
    assert (receiver.traffic.packets_sent, receiver.traffic.packets_received) == (0, 1)
    assert receiver.bytes_received == receiver.queue == len(request)


def test_only_the_end_that_sent_a_request_has_one_pending(
    netlink: socket.socket, client_and_server: SocketPair
) -> None:
    client, server = client_and_server
    client.sendall(b"request")
    server.recv(100)

    assert snapshot(netlink, client).has_pending_request(within=0)
    assert not snapshot(netlink, server).has_pending_request(within=0)


def test_a_connection_is_named_by_both_ends(
    netlink: socket.socket, client_and_server: SocketPair
) -> None:
    client, server = client_and_server
    client_port, server_port = client.getsockname()[1], server.getsockname()[1]

    name = snapshot(netlink, client).name

    assert name == f"tcp 127.0.0.1:{client_port}→127.0.0.1:{server_port}"


def test_a_udp_socket_has_no_tcp_info(netlink: socket.socket) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))

        connection = snapshot(netlink, udp)

        assert connection.tcp_info is None
        assert connection.name == f"udp 127.0.0.1:{udp.getsockname()[1]}"


def test_a_bound_unix_socket_has_its_path(netlink: socket.socket, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "s"))

        assert unix_path(netlink, inode_of(server)) == str(tmp_path / "s")


def test_a_socket_pair_has_a_peer_but_no_path(netlink: socket.socket) -> None:
    left, right = socket.socketpair()
    with left, right:
        assert unix_peer(netlink, inode_of(left)) == inode_of(right)
        assert unix_path(netlink, inode_of(left)) == ""
