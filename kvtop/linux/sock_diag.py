"""Asks the kernel about sockets: who is connected to whom, and which end waits for the other.

The kernel knows when data was sent and received last: the end that sent last waits for an answer.
sock_diag(7) needs no rights in one's own network namespace, and root in those of containers.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from threading import Thread
from typing import NamedTuple

SLOW_SECONDS = 0.05
"""Who waits for less is not slow."""
CONTROL_FRAME_SECONDS = 0.01
"""What a client sends so soon after an answer only confirms it, as with HTTP/2: no question."""
_MAX_BYTES_OF_RECEIPT = 39
"""That of HTTP/2 to a ping, in TLS 1.3. The shortest requests of HTTP/1.1 are longer."""
_LONGEST_TIMEOUT = 30.0
"""Seconds; what has had no answer for longer is more likely a line for a receiver of logs."""
DNS_PORT_SUFFIX = ":53"
"""The end of a name server's address."""
_SOCK_DIAG, _BY_FAMILY = 4, 20
_GET, _DUMP = 0x1, 0x301
_DIAG_INFO, _DIAG_MEMORY = 2, 7
_UNIX_NAME, _UNIX_PEER = 0, 2
_ESTABLISHED, _CONNECTS, _CLOSED_HERE, _LISTENS = 1, 2, (4, 5), 10
_ALL_BUT_TIME_WAIT = 0xFFF & ~(1 << 6)


class Connection:
    """A socket of TCP or UDP: struct inet_diag_msg (linux/inet_diag.h) with its attributes."""

    __slots__ = ("_message",)

    def __init__(self, message: bytes) -> None:
        self._message = message

    def _number(self, at: int) -> int:
        return int(struct.unpack_from("=I", self._message, at)[0])

    @property
    def port(self) -> int:
        return int.from_bytes(self._message[4:6])

    @property
    def inode(self) -> int:
        return self._number(68)

    @property
    def listens(self) -> bool:
        return self._message[1] == _LISTENS

    @property
    def is_open(self) -> bool:
        return self._message[1] in (_ESTABLISHED, _CONNECTS)

    @property
    def is_orphaned(self) -> bool:
        """Whether the other end has yet to follow this one, which has closed."""
        # After shutdown(2) its process still has the socket, and reads the answer.
        return self._message[1] in _CLOSED_HERE and not self.inode

    @property
    def cannot_connect(self) -> bool:
        """Whether it has asked for the connection for longer than a way around the world takes."""
        retries, ms_until_retry = self._message[3], self._number(52)
        # The first retry comes after a second (RFC 6298).
        return self._message[1] == _CONNECTS and (retries > 0 or 1000 - ms_until_retry > 300)

    @property
    def is_tcp(self) -> bool:
        return self._info_at() > 0

    @property
    def queue(self) -> int:
        """Bytes that nobody has read, or connections that nobody has accepted."""
        return self._number(56)

    @property
    def peer(self) -> str:
        """ADDRESS:PORT of the other end."""
        return self._end(self._message[24:40], self._message[6:8])

    @property
    def name(self) -> str:
        """As in ``tcp 127.0.0.1:80→127.0.0.1:3456``; one that listens has no other end."""
        here = self._end(self._message[8:24], self._message[4:6])
        there = f"→{self.peer}" if any(self._message[6:8]) else ""
        return f"{'tcp' if self.is_tcp else 'udp'} {here}{there}"

    def _end(self, address: bytes, packed_port: bytes) -> str:
        family, port = self._message[0], int.from_bytes(packed_port)
        if family == socket.AF_INET:
            return f"{socket.inet_ntop(family, address[:4])}:{port}"
        if address.startswith(b"\0" * 10 + b"\xff\xff"):
            return f"{socket.inet_ntop(socket.AF_INET, address[12:])}:{port}"
        return f"[{socket.inet_ntop(family, address)}]:{port}"

    def has_pending_request(self, within: float) -> bool:
        """Whether this end sent something and has had no answer; for UDP, if it asks a name server.

        The kernel's clock has steps of some milliseconds. Where question and answer lie in one
        step, it is not known which came last: only what is at most ``within`` seconds old then
        counts as a question.
        """
        if not self._info_at():
            return self.peer.endswith(DNS_PORT_SUFFIX)
        since_sent, since_received, packets, answers = self.traffic
        is_later = since_sent < since_received or (not answers and since_sent < _LONGEST_TIMEOUT)
        return packets > 0 and (is_later or since_sent == since_received <= within)

    def awaits_response(self, within: float, at_once: int = 1) -> bool:
        """Whether this end has asked and will have an answer, unlike one that only writes a log.

        ``at_once`` questions may have a common answer, as of clients that share a connection.
        """
        *_, questions, answers = self.traffic
        return self.has_pending_request(within) and _are_answered(questions, at_once * answers)

    @property
    def sent_last(self) -> bool:
        """Whether that is certain. Where question and answer lie in one step of the kernel's clock,
        a later acknowledgement without data tells that the question came last."""
        since_sent, since_received, *_ = self.traffic
        since_acknowledged = self._number(at + 56) / 1e3 if (at := self._info_at()) else inf
        return min(since_sent, since_acknowledged) < since_received

    @property
    def client_wait_seconds(self) -> float:
        """For how long the other end, a client, has waited for an answer; 0 if it does not wait."""
        since_sent, since_received, answers, questions = self.traffic
        is_newer = since_received + CONTROL_FRAME_SECONDS < since_sent
        waits = questions > 0 and (is_newer or not answers) and _are_answered(questions, answers)
        return since_received if waits else 0.0

    def received_back_to_back_request(self, before: Connection) -> bool:
        """Whether since ``before`` one question has come, as if at once after an answer.

        Load generators ask within a step of the kernel's clock, so that it might be a quick answer
        as well. But from the second time on, such an answer would itself acknowledge its question.
        """
        old, new = before.traffic, self.traffic
        return (
            new.packets_sent > old.packets_sent
            and new.packets_received == old.packets_received + 1
            and 0 <= new.since_sent - new.since_received <= CONTROL_FRAME_SECONDS
            and self.bytes_received - before.bytes_received > _MAX_BYTES_OF_RECEIPT
            and self.pure_acks_sent > before.pure_acks_sent
        )

    @property
    def pure_acks_sent(self) -> int:
        """How many packets without data this end has sent."""
        at = self._info_at()
        return self._number(at + 136) - self._number(at + 156) if at else 0

    def pushed_data(self, before: Connection) -> bool:
        """Whether this end had sent last and was quiet, and then sent again without a question."""
        old, new = before.traffic, self.traffic
        # TLS 1.3 sends its tickets, the second and third packet, after the first question has come.
        was_quiet = SLOW_SECONDS < old.since_sent < old.since_received and old.packets_sent > 3
        return (
            was_quiet
            and new.packets_sent > old.packets_sent
            and new.packets_received == old.packets_received
        )

    @property
    def is_delayed_by_nagle(self) -> bool:
        """Whether a small piece waits until the other end has confirmed the one before it: Nagle's
        algorithm, and the other end confirms it up to 40 ms late."""
        if not (at := self._info_at()):
            return False
        full, unconfirmed, unsent = struct.unpack_from("=I4xI116xI", self._message, at + 16)
        return bool(unconfirmed and 0 < unsent < full)

    @property
    def traffic(self) -> Traffic:
        if not (at := self._info_at()):
            return Traffic(inf, inf, 0, 0)
        if self._message[1] == _CONNECTS:
            return Traffic(0.0, inf, 1, 0)  # it asks for the connection
        sent_ms, received_ms, packets_in, packets_out = struct.unpack_from(
            "=I4xI96xII", self._message, at + 44
        )
        return Traffic(sent_ms / 1e3, received_ms / 1e3, packets_out, packets_in)

    @property
    def bytes_received(self) -> int:
        at = self._info_at()
        return int(struct.unpack_from("=Q", self._message, at + 128)[0]) if at else 0

    @property
    def drops(self) -> int:
        """Of one that listens: how many connections it has ignored so far, its queue being full."""
        at = self._info_at(_DIAG_MEMORY)
        return self._number(at + 32) if at else 0

    def _info_at(self, attribute: int = _DIAG_INFO) -> int:
        """Where an attribute begins, such as struct tcp_info; 0 if it is missing."""
        at = 72
        while at + 4 <= len(self._message):
            length, kind = struct.unpack_from("=HH", self._message, at)
            if kind == attribute:
                return at + 4
            at += max(4, length + 3 & ~3)
        return 0

    def read_again(self, link: socket.socket) -> Connection | None:
        """Return the connection as it is now; None if it is gone."""
        request = _inet_request(self._message[0], socket.IPPROTO_TCP, self._message[4:52])
        return next(map(Connection, _ask(link, _GET, request)), None)


class Traffic(NamedTuple):
    """Seconds since an end of a connection sent and received data, and packets of data in all."""

    since_sent: float
    since_received: float
    packets_sent: int
    packets_received: int


def _are_answered(questions: int, answers: int) -> bool:
    """Whether the other end answers (a request may take two packets), unlike a receiver of logs."""
    return questions <= 2 * max(1, answers)


def all_connections(link: socket.socket) -> list[Connection]:
    """Return the sockets of UDP and TCP in the network namespace of `open_netlink`."""
    return [
        Connection(message)
        for protocol in (socket.IPPROTO_UDP, socket.IPPROTO_TCP)
        for family in (socket.AF_INET, socket.AF_INET6)
        for message in _ask(link, _DUMP, _inet_request(family, protocol))
    ]


def unix_path(link: socket.socket, inode: int) -> str | None:
    """The path of a Unix socket, '' if it is a client's end; None if it is no Unix socket."""
    name = _ask_unix(link, inode, _UNIX_NAME)
    return None if name is None else os.fsdecode(name.strip(b"\0")) or ("@" if name else "")


def unix_peer(link: socket.socket, inode: int) -> int:
    """The inode of the other end of a Unix socket; 0 if it has none."""
    return int.from_bytes(_ask_unix(link, inode, _UNIX_PEER) or b"", sys.byteorder)


def _ask_unix(link: socket.socket, inode: int, attribute: int) -> bytes | None:
    """An attribute of a Unix socket, b"" if it has none; None if it is no Unix socket."""
    # The last eight bytes stand for any cookie.
    request = struct.pack("=BxxxIII", socket.AF_UNIX, _ALL_BUT_TIME_WAIT, inode, 1 << attribute)
    for answer in _ask(link, _GET, request + b"\xff" * 8):
        length, kind = struct.unpack_from("=HH", answer, 16) if len(answer) >= 20 else (0, 0)
        return answer[20 : 16 + length] if kind == attribute else b""
    return None


def _inet_request(family: int, protocol: int, socket_id: bytes = bytes(48)) -> bytes:
    """Struct inet_diag_req_v2: all sockets of this kind, or the one with the id."""
    attributes = 1 << _DIAG_INFO - 1 | 1 << _DIAG_MEMORY - 1
    return struct.pack("=BBBxI", family, protocol, attributes, _ALL_BUT_TIME_WAIT) + socket_id


def _ask(link: socket.socket, flags: int, request: bytes) -> Iterator[bytes]:
    """Yield the kernel's answers: none if there is no such socket."""
    link.send(struct.pack("=IHHII", 16 + len(request), _BY_FAMILY, flags, 0, 0) + request)
    while True:
        data, offset = link.recv(1 << 18), 0
        while offset < len(data):
            length, kind = struct.unpack_from("=IH", data, offset)
            if kind != _BY_FAMILY:
                return
            yield data[offset + 16 : offset + length]
            offset += length + 3 & ~3
        if flags == _GET:
            return


def open_netlink(pid: int) -> socket.socket | None:
    """Open a socket to the kernel's sock_diag in the network namespace of a process.

    A thread of its own enters the namespace, so that the rest of kvtop stays where it is.
    """
    links: list[socket.socket] = []

    def enter_and_open() -> None:
        with suppress(OSError), Path(f"/proc/{pid}/ns/net").open("rb") as namespace:
            own_inode = Path("/proc/self/ns/net").stat().st_ino
            is_own = own_inode == os.fstat(namespace.fileno()).st_ino
            if is_own or ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0:
                link = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _SOCK_DIAG)
                link.settimeout(1.0)
                links.append(link)

    thread = Thread(target=enter_and_open)
    thread.start()
    thread.join()
    return links[0] if links else None
