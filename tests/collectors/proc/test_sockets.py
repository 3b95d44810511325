"""Who waits for whom, by what the kernel says of connections."""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import time
from contextlib import ExitStack
from math import inf
from pathlib import Path

import pytest

from kvtop.collectors.proc.sockets import Sockets
from kvtop.linux.sock_diag import Connection


def test_who_only_writes_waits_for_no_answer() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as accepted,
    ):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Of a process that was forked for a client: it has the connection, but listens nowhere.
        inodes = [inode(client), inode(accepted)]
        port = server.getsockname()[1]
        ports = frozenset((port,))
        me, sockets = os.getpid(), Sockets()
        sockets.budget = 1.0

        def look() -> tuple[int, str]:
            time.sleep(0.25)
            sockets.read(me, time.monotonic())
            sockets.follow_clients(me, inodes, ports)
            server = sockets.upstream(me, inodes).address
            return len(sockets.slow_clients(me, inodes, ports)), server

        assert look() == (0, ""), "nobody has asked"
        assert sockets.ports_of(me, inodes[1:]) == ports, "it serves where another one listens"
        assert not sockets.ports_of(me, inodes[:1])
        client.send(b"a request")
        assert look() == (1, f"127.0.0.1:{port}")
        slow = sockets.slow_clients(me, inodes, ports)
        assert not sockets.slow_clients(me, inodes[:1], ports), "another process has taken it"
        assert look()[0] == 1 and not sockets.waits(me, slow, 0.25), "perhaps it never asked"
        accepted.send(b"its answer")
        assert look() == (0, "")
        seconds = slow[0].seconds
        assert seconds < sockets.waits(me, slow, 0.5)[0] <= seconds + 0.25
        client.send(b"another")
        accepted.send(b"an answer")
        client.send(b"a receipt")
        assert look()[0] == 0
        assert sockets.slow_clients(me, inodes, ports, has_query=True), "PostgreSQL knows more"
        accepted.send(b"answered at once, then idle")
        assert look() == (0, "")
        request = b"GET / HTTP/1.1\r\nHost: 127.0.0.1:8080\r\n\r\n"
        for _ in range(3):
            client.send(request)
            accepted.send(b"answered at once, too")
            assert look()[0] == 0
        client.send(b"a question")
        for _ in range(3):
            look()
            accepted.send(b"its answer")
            client.send(request)
        assert look()[0] == 1, "a load generator asks again within a step of the kernel's clock"
        accepted.send(b"the last answer")
        assert look()[0] == 0
        client.send(b"a word to others")
        assert look()[0] == 1
        accepted.send(b"what another one said")
        look()
        accepted.send(b"and one more")
        look()
        client.send(b"a word to others")
        assert look()[0] == 0, "a server that sends unasked owes no answer"
        for _ in range(19):
            client.send(b"a line of a log")
        assert look() == (0, "")
        assert sockets.upstream(me, inodes, 9 * slow).address, "one answer is for all of them"


def test_whoever_reads_from_a_name_server_waits_for_it() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        for port, expected in (53, "127.0.0.1:53"), (54, None):
            client.connect(("127.0.0.1", port))
            found = Sockets().peer(os.getpid(), inode(client), frozenset(), writes=False)
            assert found == expected


def test_who_is_at_the_other_end_of_a_unix_socket_has_its_name() -> None:
    here, there = socket.socketpair()
    with here, there, subprocess.Popen(["sleep", "60"], stdin=there) as other:
        there.close()
        sockets, me = Sockets(), os.getpid()
        address = sockets.peer(me, inode(here), frozenset(), writes=False)
        assert address and sockets.with_program(me, address) == "sleep"
        other.kill()


def test_whoever_connects_to_a_server_that_takes_nobody_waits_for_it() -> None:
    with ExitStack() as stack:
        server, *clients = [stack.enter_context(socket.socket()) for _ in range(4)]
        server.bind(("127.0.0.1", 0))
        server.listen(0)
        for client in clients:
            client.setblocking(False)
            client.connect_ex(server.getsockname())
        sockets, last = Sockets(), inode(clients[-1])
        address = f"127.0.0.1:{server.getsockname()[1]}"
        assert sockets.peer(os.getpid(), last, frozenset(), writes=False) == address
        assert sockets.upstream(os.getpid(), [last]).address == address
        assert sockets.count_packets(os.getpid(), [inode(server)], frozenset())[
            inode(server)
        ].dropped


def test_a_server_that_answered_at_once_is_not_waited_for_beside_one_that_has_not() -> None:
    def connection(number: int, port: int, *times_ms: int) -> Connection:
        head = struct.pack(">BBxxHH16x4B40x", socket.AF_INET, 1, 999, port, 10, 0, 0, 5)
        info = struct.pack("=IHH44xI4xII92xII", number, 164, 2, *times_ms, 9, 9)
        return Connection(head + info)

    sockets, me = Sockets(), os.getpid()
    sockets.read(me, inf)  # and never again
    # Since when it has sent, received, and had an acknowledgement.
    asked = [(1, 5432, 40, 40, 40), (2, 5432, 40, 40, 40), (3, 80, 30, 90, 90), (4, 81, 45, 45, 5)]
    sockets._namespace(me).table = {one[0]: connection(*one) for one in asked}
    assert sockets.upstream(me, [1, 2]).address == "10.0.0.5:5432"
    assert sockets.upstream(me, [1, 2, 3]).address == "10.0.0.5:80"
    assert sockets.upstream(me, [1, 2, 4]).address == "10.0.0.5:81"


def test_what_others_hold_back_is_not_of_a_connection_that_is_too_new() -> None:
    # struct inet_diag_msg, then struct tcp_info: a full packet has 1,400 bytes, one is on its way,
    # and 7 bytes wait.
    message = bytes(72) + struct.pack("=HH16xI4xI116xI", 152, 2, 1400, 1, 7)
    sockets, me = Sockets(), os.getpid()
    sockets._namespace(me).table = {5: Connection(message)}
    assert sockets.is_delayed_by_nagle(me, frozenset(), inode=5)
    assert not sockets.is_delayed_by_nagle(me, frozenset(), inode=7)


def inode(sock: socket.socket) -> int:
    return os.fstat(sock.fileno()).st_ino


@pytest.mark.parametrize(("host", "shown"), [("127.0.0.1", "127.0.0.1"), ("::1", "[::1]")])
def test_both_ends_of_a_connection(host: str, shown: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        server = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip(f"this machine has no {host}")
    with server, socket.create_connection(server.getsockname()[:2]) as client:
        sockets = Sockets()
        here, there = client.getsockname()[1], server.getsockname()[1]
        assert sockets.name(os.getpid(), inode(client)) == f"tcp {shown}:{here}→{shown}:{there}"
        assert sockets.name(os.getpid(), inode(server)) == f"tcp {shown}:{there}"


def test_udp_and_unix(tmp_path: Path) -> None:
    path = tmp_path / "with space"
    with socket.socket(type=socket.SOCK_DGRAM) as udp, socket.socket(socket.AF_UNIX) as unix:
        udp.bind(("127.0.0.1", 0))
        unix.bind(str(path))
        sockets = Sockets()
        assert sockets.name(os.getpid(), inode(udp)) == f"udp 127.0.0.1:{udp.getsockname()[1]}"
        assert sockets.name(os.getpid(), inode(unix)) == f"unix {path}"
    assert Sockets().name(2**22 + 1, 1) == ""
