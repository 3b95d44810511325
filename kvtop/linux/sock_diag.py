"""Queries the kernel for the state of sockets, to tell which end of a connection is waiting.

kvtop does not see the data on a connection. But the kernel records when each socket last sent and
received data, and the end that sent last is usually waiting for a response.

The interface is sock_diag(7). It needs no privileges in our own network namespace, and root in that
of a container.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from math import inf
from pathlib import Path
from threading import Thread
from typing import NamedTuple

from kvtop.linux.procfs import live_task, proc_text
from kvtop.util.connections import DNS_PORT_SUFFIX
from kvtop.util.latency import SLOW_SECONDS

CONTROL_FRAME_SECONDS = 0.01
"""Data that a client sends within this many seconds after a response may be a control frame, as in
HTTP/2, rather than a new request.
"""
_MAX_CONTROL_FRAME_BYTES = 39
"""The most bytes that count as a control frame rather than a request. This is the size of an HTTP/2
PING acknowledgment under TLS 1.3. HTTP/1.1 requests are longer.
"""
_MAX_RESPONSE_SECONDS = 30.0
"""If a client sends right after connecting, a silent peer counts as a slow server for this many
seconds. Later, the peer may just be a log receiver.
"""
_MAX_SEGMENTS_PER_REQUEST = 2
"""The most TCP segments expected per request. Many clients write the headers and the body
separately."""
_TLS_HANDSHAKE_SEGMENTS = 3
"""The segments that a TLS 1.3 server sends to set up a connection, including two unprompted session
tickets."""
_INITIAL_RTO_MS = 1000
"""The delay before the first SYN is retransmitted (RFC 6298)."""
_MAX_ROUND_TRIP_MS = 300
"""The longest plausible round trip, to the other side of the world. A SYN that is unanswered for
longer counts as a failure to connect.
"""
MAX_SOCKETS = 100_000
"""The most sockets to list, which takes about 0.5 s and 50 MB. Any user can open millions."""

_CLONE_NEWNET = 0x40000000  # systemd's RestrictNamespaces refuses setns(2) without a type.

# linux/netlink.h and linux/sock_diag.h
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 0x1
_NLM_F_DUMP = 0x300
_NLMSG_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, port ID
_ATTRIBUTE_HEADER = struct.Struct("=HH")  # length, type
_RECEIVE_BYTES = 1 << 18

# linux/inet_diag.h: attribute types, and the members of struct inet_diag_msg
_INET_DIAG_INFO = 2
_INET_DIAG_SKMEMINFO = 7
_SK_MEMINFO_WMEM_ALLOC_OFFSET, _SK_MEMINFO_DROPS_OFFSET = 8, 32
_FAMILY, _STATE, _RETRANS = 0, 1, 3
_SOCKET_ID = slice(4, 52)
_SOURCE_PORT, _DESTINATION_PORT = slice(4, 6), slice(6, 8)
_SOURCE_ADDRESS, _DESTINATION_ADDRESS = slice(8, 24), slice(24, 40)
_EXPIRES, _RQUEUE, _WQUEUE, _UID, _INODE = 52, 56, 60, 64, 68
_INET_DIAG_MSG_BYTES = 72
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"

# linux/unix_diag.h
_UNIX_DIAG_NAME = 0
_UNIX_DIAG_PEER = 2
_UNIX_DIAG_REQ = struct.Struct("=B3xIII8s")  # family, states, inode, attributes to show, cookie
_UNIX_INODE = slice(4, 8)
_UNIX_DIAG_MSG_BYTES = 16
_ANY_COOKIE = b"\xff" * 8

# net/tcp_states.h
_TCP_ESTABLISHED = 1
_TCP_SYN_SENT = 2
_TCP_FIN_WAIT1 = 4
_TCP_FIN_WAIT2 = 5
_TCP_TIME_WAIT = 6
_TCP_LISTEN = 10
_ALL_STATES_BUT_TIME_WAIT = 0xFFF & ~(1 << _TCP_TIME_WAIT)

_LOOPBACK_INTERFACE = 1  # LOOPBACK_IFINDEX of net/flow.h
_U32 = struct.Struct("=I")


class TooManySocketsError(Exception):
    """There are over `MAX_SOCKETS` sockets. Close the netlink socket, which has unread replies."""


class TcpInfo(NamedTuple):
    """The members of ``struct tcp_info`` (linux/tcp.h) that we use, under the kernel's names."""

    snd_mss: int  # bytes in a full segment
    unacked: int  # segments in flight
    last_data_sent: int  # milliseconds ago
    last_data_recv: int  # milliseconds ago
    last_ack_recv: int  # milliseconds ago
    snd_cwnd: int  # segments that may be in flight
    total_retrans: int  # segments
    bytes_acked: int
    bytes_received: int
    segs_out: int  # including ACKs without data
    notsent_bytes: int  # written by the application, not yet sent
    data_segs_in: int
    data_segs_out: int
    dsack_dups: int  # retransmitted segments that the peer had already


_TCP_INFO_MEMBERS = {  # offset and struct format
    "snd_mss": (16, "I"),
    "unacked": (24, "I"),
    "last_data_sent": (44, "I"),
    "last_data_recv": (52, "I"),
    "last_ack_recv": (56, "I"),
    "snd_cwnd": (80, "I"),
    "total_retrans": (100, "I"),
    "bytes_acked": (120, "Q"),
    "bytes_received": (128, "Q"),
    "segs_out": (136, "I"),
    "notsent_bytes": (144, "I"),
    "data_segs_in": (152, "I"),
    "data_segs_out": (156, "I"),
    "dsack_dups": (216, "I"),
}


def _tcp_info_struct() -> struct.Struct:
    layout = "="
    for name in TcpInfo._fields:
        offset, code = _TCP_INFO_MEMBERS[name]
        layout += f"{offset - struct.calcsize(layout)}x{code}"
    return struct.Struct(layout)


_TCP_INFO = _tcp_info_struct()


class SocketTraffic(NamedTuple):
    """The seconds since a socket last sent and received data, and its data segment counts."""

    since_sent: float
    since_received: float
    packets_sent: int
    packets_received: int


_NO_TRAFFIC = SocketTraffic(inf, inf, 0, 0)
_CONNECTING = SocketTraffic(0.0, inf, 1, 0)
"""The traffic reported for a connecting socket: its SYN counts as a request just sent."""


class Connection:
    """A snapshot of a TCP or UDP socket: ``struct inet_diag_msg`` and its attributes.

    A host can have many thousands of sockets, so members are decoded only when they are used.
    """

    __slots__ = ("_message", "_tcp_info")

    def __init__(self, message: bytes) -> None:
        self._message = message
        self._tcp_info: TcpInfo | None = None

    @property
    def tcp_info(self) -> TcpInfo | None:
        """The kernel's TCP statistics, or None for UDP and for sockets that have none."""
        if self._tcp_info is None and (offset := self._attribute_offset(_INET_DIAG_INFO)):
            # The structure grows with each kernel version. Members that it lacks read as 0.
            data = self._message[offset : offset + _TCP_INFO.size].ljust(_TCP_INFO.size, b"\0")
            self._tcp_info = TcpInfo._make(_TCP_INFO.unpack(data))
        return self._tcp_info

    @property
    def is_tcp(self) -> bool:
        """Whether this is a TCP socket."""
        return self.tcp_info is not None

    @property
    def port(self) -> int:
        """The local port."""
        return int.from_bytes(self._message[_SOURCE_PORT])

    @property
    def inode(self) -> int:
        """The number in ``socket:[N]`` under /proc/PID/fd, or 0 if no process has the socket."""
        return self._u32(_INODE)

    @property
    def uid(self) -> int:
        """The user who created the socket."""
        return self._u32(_UID)

    @property
    def local(self) -> str:
        """The local end as ADDRESS:PORT."""
        return self._format_address(_SOURCE_ADDRESS, _SOURCE_PORT)

    @property
    def peer(self) -> str:
        """The remote end as ADDRESS:PORT."""
        return self._format_address(_DESTINATION_ADDRESS, _DESTINATION_PORT)

    @property
    def name(self) -> str:
        """A description such as ``tcp 127.0.0.1:80→127.0.0.1:3456``. A listener has no peer."""
        protocol = "tcp" if self.is_tcp else "udp"
        if any(self._message[_DESTINATION_PORT]):
            return f"{protocol} {self.local}→{self.peer}"
        return f"{protocol} {self.local}"

    @property
    def is_listening(self) -> bool:
        """Whether this is a listening socket."""
        return self._message[_STATE] == _TCP_LISTEN

    @property
    def is_open(self) -> bool:
        """Whether the socket is connected or connecting."""
        return self._message[_STATE] in (_TCP_ESTABLISHED, _TCP_SYN_SENT)

    @property
    def is_orphaned(self) -> bool:
        """Whether the process has closed the socket, and the peer has yet to close its end."""
        # After shutdown(2) the state is the same, but the process still reads the response.
        return self._message[_STATE] in (_TCP_FIN_WAIT1, _TCP_FIN_WAIT2) and not self.inode

    @property
    def cannot_connect(self) -> bool:
        """Whether a SYN has gone unanswered for longer than any round trip takes."""
        if self._message[_STATE] != _TCP_SYN_SENT:
            return False
        if self._message[_RETRANS] > 0:
            return True
        waited_ms = _INITIAL_RTO_MS - self._u32(_EXPIRES)
        return waited_ms > _MAX_ROUND_TRIP_MS

    @property
    def queue(self) -> int:
        """The number of unread bytes, or for a listener, of connections not yet accepted."""
        return self._u32(_RQUEUE)

    @property
    def is_accept_queue_full(self) -> bool:
        """For a listener, whether it has more unaccepted connections than its backlog allows."""
        return self.queue > self._u32(_WQUEUE)

    @property
    def drops(self) -> int:
        """The number of packets that a listener has dropped so far, for any reason.

        A full accept queue is not the only cause. With TCP_DEFER_ACCEPT, which Apache sets, the
        count includes the last ACK of every handshake.
        """
        offset = self._attribute_offset(_INET_DIAG_SKMEMINFO)
        return self._u32(offset + _SK_MEMINFO_DROPS_OFFSET) if offset else 0

    @property
    def traffic(self) -> SocketTraffic:
        """The seconds since data was last sent and received, and the data segment counts."""
        info = self.tcp_info
        if info is None:
            return _NO_TRAFFIC
        if self._message[_STATE] == _TCP_SYN_SENT:
            return _CONNECTING
        return SocketTraffic(
            info.last_data_sent / 1e3,
            info.last_data_recv / 1e3,
            info.data_segs_out,
            info.data_segs_in,
        )

    @property
    def bytes_received(self) -> int:
        """The total number of bytes received."""
        info = self.tcp_info
        return 0 if info is None else info.bytes_received

    @property
    def pure_acks_sent(self) -> int:
        """The total number of segments sent without data."""
        info = self.tcp_info
        return 0 if info is None else info.segs_out - info.data_segs_out

    @property
    def is_delayed_by_nagle(self) -> bool:
        """Whether Nagle's algorithm (RFC 896) is holding data back.

        The algorithm holds a partial segment until all earlier data is acknowledged. With delayed
        ACKs on the other side, that adds up to 40 ms to each response.

        A saturated link also delays data, but then the congestion window is full, or earlier
        packets have not left this host.
        """
        info = self.tcp_info
        if info is None:
            return False
        has_partial_segment = 0 < info.notsent_bytes < info.snd_mss
        has_room = info.unacked < info.snd_cwnd and not self._memory_in_device_queue
        return has_partial_segment and info.unacked > 0 and has_room

    @property
    def unacknowledged_bytes(self) -> int:
        """The bytes written to the socket but not yet acknowledged. A SYN counts as 1."""
        return self._u32(_WQUEUE)

    @property
    def unsent_bytes(self) -> int:
        """The bytes still on this host because the network or the receiver has no room."""
        info = self.tcp_info
        if info is None or self.is_delayed_by_nagle:
            return 0
        return min(self.unacknowledged_bytes, info.notsent_bytes + self._memory_in_device_queue)

    @property
    def _memory_in_device_queue(self) -> int:
        """The bytes of memory in packets that have left TCP, but not yet the network interface."""
        offset = self._attribute_offset(_INET_DIAG_SKMEMINFO)
        return self._u32(offset + _SK_MEMINFO_WMEM_ALLOC_OFFSET) if offset else 0

    @property
    def waits_for_peer(self) -> bool:
        """Whether a full segment is ready, and the peer or the network has no room for it."""
        info = self.tcp_info
        return info is not None and 0 < info.snd_mss <= info.notsent_bytes

    @property
    def sent_last(self) -> bool:
        """Whether this end is certain to have sent data after it last received any.

        A send and a receive can fall into the same kernel clock tick. A later ACK from the peer
        then shows that the send came second.
        """
        info = self.tcp_info
        if info is None:
            return False
        traffic = self.traffic
        return min(traffic.since_sent, info.last_ack_recv / 1e3) < traffic.since_received

    def has_pending_request(self, within: float) -> bool:
        """Return whether this end has sent data and received nothing since.

        If the last send and receive fall into the same kernel clock tick (a few milliseconds),
        their order is unknown. The result is then True if they are at most ``within`` seconds old.
        UDP has no such timestamps, so the result is True for any UDP socket that looks like a
        client's.
        """
        if not self.is_tcp:
            # The kernel binds an unbound sender to the wildcard address and an ephemeral port.
            is_unbound = self.is_open or not any(self._message[_SOURCE_ADDRESS])
            has_sent = is_unbound and self.port in _ephemeral_ports()
            return has_sent or self.peer.endswith(DNS_PORT_SUFFIX)
        since_sent, since_received, requests, responses = self.traffic
        if requests == 0:
            return False
        if since_sent < since_received:
            return True
        if responses == 0 and since_sent < _MAX_RESPONSE_SECONDS:
            return True
        return since_sent == since_received and since_sent <= within

    def awaits_response(self, within: float, at_once: int = 1) -> bool:
        """Return whether a request is pending on a TCP connection whose peer usually responds.

        This excludes one-way streams such as logs. It also excludes UDP, whose sockets do not show
        whether they have sent a request. ``at_once`` is the number of requests that may share one
        response segment, as when several threads use the connection.
        """
        if not self.is_tcp or not self.has_pending_request(within):
            return False
        traffic = self.traffic
        return _is_request_response(traffic.packets_sent, at_once * traffic.packets_received)

    @property
    def client_wait_seconds(self) -> float:
        """On a server's socket, how long the client has been waiting for a response, or 0."""
        since_sent, since_received, responses, requests = self.traffic
        if requests == 0:
            return 0.0
        if not _is_request_response(requests, responses):
            return 0.0
        request_came_last = since_received + CONTROL_FRAME_SECONDS < since_sent
        return since_received if request_came_last or responses == 0 else 0.0

    def received_back_to_back_request(self, before: Connection) -> bool:
        """Return whether this server socket sent a response and at once received one new request.

        Both must have happened since the snapshot ``before``. A closed-loop client sends its next
        request within one kernel clock tick of the response, so the timestamps look the same as for
        a fast response. The ACKs distinguish the two cases: a fast response carries the ACK of its
        request, while a request that has to wait is acknowledged by a segment without data.
        """
        old, new = before.traffic, self.traffic
        has_responded = new.packets_sent > old.packets_sent
        has_one_request = new.packets_received == old.packets_received + 1
        if not (has_responded and has_one_request):
            return False
        if not 0 <= new.since_sent - new.since_received <= CONTROL_FRAME_SECONDS:
            return False
        if self.bytes_received - before.bytes_received <= _MAX_CONTROL_FRAME_BYTES:
            return False
        return self.pure_acks_sent > before.pure_acks_sent

    def pushed_data(self, before: Connection) -> bool:
        """Return whether this end has sent data unprompted since the earlier snapshot ``before``.

        It must have been idle in ``before``, and have received no data since.
        """
        old, new = before.traffic, self.traffic
        if old.packets_sent <= _TLS_HANDSHAKE_SEGMENTS:
            return False
        was_idle_after_sending = SLOW_SECONDS < old.since_sent < old.since_received
        if not was_idle_after_sending:
            return False
        return new.packets_sent > old.packets_sent and new.packets_received == old.packets_received

    def read_again(self, netlink: socket.socket) -> Connection | None:
        """Return a new snapshot of this TCP socket, or None if it is gone."""
        message = self._message
        request = _inet_request(message[_FAMILY], socket.IPPROTO_TCP, message[_SOCKET_ID])
        return next(map(Connection, _query(netlink, request)), None)

    def _u32(self, offset: int) -> int:
        return int(_U32.unpack_from(self._message, offset)[0])

    def _format_address(self, address_field: slice, port_field: slice) -> str:
        address, port = self._message[address_field], int.from_bytes(self._message[port_field])
        if self._message[_FAMILY] == socket.AF_INET:
            return f"{socket.inet_ntop(socket.AF_INET, address[:4])}:{port}"
        if address.startswith(_IPV4_MAPPED_PREFIX):
            return f"{socket.inet_ntop(socket.AF_INET, address[-4:])}:{port}"
        return f"[{socket.inet_ntop(socket.AF_INET6, address)}]:{port}"

    def _attribute_offset(self, attribute: int) -> int:
        offset, header_size = _INET_DIAG_MSG_BYTES, _ATTRIBUTE_HEADER.size
        while offset + header_size <= len(self._message):
            length, kind = _ATTRIBUTE_HEADER.unpack_from(self._message, offset)
            if kind == attribute:
                return offset + header_size
            offset += max(header_size, _align(length))
        return 0


@cache
def _ephemeral_ports() -> range:
    first, last = proc_text("sys/net/ipv4/ip_local_port_range").split() or ("32768", "60999")
    return range(int(first), int(last) + 1)


def _is_request_response(request_segments: int, response_segments: int) -> bool:
    return request_segments <= _MAX_SEGMENTS_PER_REQUEST * max(1, response_segments)


def all_connections(netlink: socket.socket) -> list[Connection]:
    """Return the UDP and TCP sockets in ``netlink``'s namespace, except those in TIME_WAIT.

    Raises TooManySocketsError instead of truncating, since missing sockets would look closed.
    """
    connections = (
        Connection(message)
        for protocol in (socket.IPPROTO_UDP, socket.IPPROTO_TCP)
        for family in (socket.AF_INET, socket.AF_INET6)
        for message in _query(netlink, _inet_request(family, protocol), dump=True)
    )
    listed = list(islice(connections, MAX_SOCKETS + 1))
    if len(listed) > MAX_SOCKETS:
        raise TooManySocketsError
    return listed


def receiving_socket(
    netlink: socket.socket, destination: tuple[str, int], source: tuple[str, int] | None = None
) -> Connection | None:
    """Return the TCP socket that receives packets sent to a local address.

    That is the connection with ``source`` if there is one, and otherwise the listener. A list of
    listeners is not enough to decide, because a listener on ``[::]`` may be for IPv6 only, or for
    another interface.
    """
    (host, port), (source_host, source_port) = destination, source or (destination[0], 0)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    addresses = socket.inet_pton(family, host), socket.inet_pton(family, source_host)
    ends = struct.pack("!HH16s16s", port, source_port, *addresses)
    socket_id = ends + _U32.pack(_LOOPBACK_INTERFACE) + _ANY_COOKIE
    request = _inet_request(family, socket.IPPROTO_TCP, socket_id)
    return next(map(Connection, _query(netlink, request)), None)


def tcp_listeners(pid: int) -> list[Connection]:
    """Return the TCP listeners in a process's network namespace, or [] if kvtop may not enter it.

    Use this for polling: it took 0.3 ms where `kvtop.linux.listeners` took 7 ms. That module works
    without entering the namespace, but it reads /proc, which walks the kernel's whole connection
    table.
    """
    if (netlink := open_netlink(pid)) is None:
        return []
    with suppress(OSError), netlink:
        listeners = (
            Connection(message)
            for family in (socket.AF_INET, socket.AF_INET6)
            for message in _query(
                netlink,
                _inet_request(family, socket.IPPROTO_TCP, states=1 << _TCP_LISTEN),
                dump=True,
            )
        )
        return list(islice(listeners, MAX_SOCKETS))
    return []


def unix_listeners(netlink: socket.socket) -> frozenset[int]:
    """Return the inodes of the listening Unix sockets. Raises TooManySocketsError."""
    request = _UNIX_DIAG_REQ.pack(socket.AF_UNIX, 1 << _TCP_LISTEN, 0, 0, _ANY_COOKIE)
    messages = list(islice(_query(netlink, request, dump=True), MAX_SOCKETS + 1))
    if len(messages) > MAX_SOCKETS:
        raise TooManySocketsError
    return frozenset(int.from_bytes(message[_UNIX_INODE], sys.byteorder) for message in messages)


def unix_path(netlink: socket.socket, inode: int) -> str | None:
    """Return the path of a Unix socket, "" if it is unbound, or None for another kind of socket."""
    name = _unix_attribute(netlink, inode, _UNIX_DIAG_NAME)
    if name is None:
        return None
    if not name:
        return ""
    return os.fsdecode(name.strip(b"\0")) or "@"  # an abstract address may be all zero bytes


def unix_peer(netlink: socket.socket, inode: int) -> int:
    """Return the inode of the other end of a Unix socket, or 0 if it has none."""
    return int.from_bytes(_unix_attribute(netlink, inode, _UNIX_DIAG_PEER) or b"", sys.byteorder)


def _unix_attribute(netlink: socket.socket, inode: int, attribute: int) -> bytes | None:
    """Return an attribute of a Unix socket, b"" if it is missing, or None for another socket."""
    request = _UNIX_DIAG_REQ.pack(
        socket.AF_UNIX, _ALL_STATES_BUT_TIME_WAIT, inode, 1 << attribute, _ANY_COOKIE
    )
    message = next(_query(netlink, request), None)
    if message is None:
        return None
    attributes = message[_UNIX_DIAG_MSG_BYTES:]
    if len(attributes) < _ATTRIBUTE_HEADER.size:
        return b""
    length, kind = _ATTRIBUTE_HEADER.unpack_from(attributes)
    return attributes[_ATTRIBUTE_HEADER.size : length] if kind == attribute else b""


def _inet_request(
    family: int,
    protocol: int,
    socket_id: bytes = bytes(48),
    states: int = _ALL_STATES_BUT_TIME_WAIT,
) -> bytes:
    """Return a ``struct inet_diag_req_v2`` to query all sockets of a kind, or a single one."""
    extensions = (1 << (_INET_DIAG_INFO - 1)) | (1 << (_INET_DIAG_SKMEMINFO - 1))
    header = struct.pack("=BBBxI", family, protocol, extensions, states)
    return header + socket_id


def _query(netlink: socket.socket, request: bytes, dump: bool = False) -> Iterator[bytes]:
    flags = _NLM_F_REQUEST | _NLM_F_DUMP if dump else _NLM_F_REQUEST
    header_size = _NLMSG_HEADER.size
    header = _NLMSG_HEADER.pack(header_size + len(request), _SOCK_DIAG_BY_FAMILY, flags, 0, 0)
    netlink.send(header + request)
    while True:
        data, offset = netlink.recv(_RECEIVE_BYTES), 0
        while offset < len(data):
            length, kind, _, _, _ = _NLMSG_HEADER.unpack_from(data, offset)
            if kind != _SOCK_DIAG_BY_FAMILY:  # NLMSG_DONE or NLMSG_ERROR
                return
            yield data[offset + header_size : offset + length]
            offset += _align(length)
        if not dump:
            return


def _align(length: int) -> int:
    return (length + 3) & ~3


def open_netlink(pid: int) -> socket.socket | None:
    """Open a sock_diag socket in the network namespace of a process; None if we may not."""
    return open_in_network_of(pid, new_netlink)


def new_netlink() -> socket.socket:
    """Open a sock_diag socket in the network namespace of this thread."""
    netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    netlink.settimeout(1.0)
    return netlink


def open_in_network_of[Opened](pid: int, open_sockets: Callable[[], Opened]) -> Opened | None:
    """Call ``open_sockets`` in a process's network namespace. Return None if that fails.

    A short-lived thread enters the namespace, so kvtop's other threads are unaffected.
    """
    opened: list[Opened] = []

    def enter_and_open() -> None:
        with suppress(OSError):
            if _enter_network_of(Path(f"/proc/{live_task(pid)}")):
                opened.append(open_sockets())

    thread = Thread(target=enter_and_open)
    thread.start()
    thread.join()
    return opened[0] if opened else None


def _enter_network_of(process: Path) -> bool:
    """Move this thread into a process's network namespace, and return whether it is there.

    Raises OSError.
    """
    try:
        namespace = (process / "ns/net").open("rb")
    except PermissionError:
        # Each namespace has its own files in /proc/PID/net, and anybody may compare their inodes.
        return (process / "net/tcp").stat().st_ino == Path("/proc/self/net/tcp").stat().st_ino
    with namespace:
        is_ours = Path("/proc/self/ns/net").stat().st_ino == os.fstat(namespace.fileno()).st_ino
        return is_ours or ctypes.CDLL(None).setns(namespace.fileno(), _CLONE_NEWNET) == 0
