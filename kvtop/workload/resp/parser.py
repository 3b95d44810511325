r"""An incremental parser for the requests of Redis clients.

A request is either an inline command, such as ``GET key`` on a line, or an array of bulk strings:

    *2\r\n  $3\r\nGET\r\n  $3\r\nkey\r\n      (without the spaces)

``*`` gives the number of arguments and ``$`` the length of the next one. Lengths are untrusted, so
no memory is allocated for an argument before its bytes have arrived. Error messages follow Redis.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.workload.node.limits import SIZE_LIMITS

MAX_REQUEST_BYTES = 16 << 20
MAX_ARGS = 1 << 20
# Redis applies the same two limits until a client has authenticated.
MAX_UNAUTHENTICATED_ARGS = 10
MAX_UNAUTHENTICATED_ARG_BYTES = 16 << 10

_MAX_INLINE_BYTES = 64 << 10
_MAX_HEADER_BYTES = 32
_CRLF_SIZE = 2
_ARRAY_MARKER = ord("*")
_BULK_MARKER = ord("$")
_TLS_HANDSHAKE = b"\x16\x03"

# Lookup tables for the fast path. They cover only requests that even an unauthenticated client may
# send, so the fast path needs no limit checks.
_FAST_PATH_MAX_BYTES = 64 << 10
_LINE_COUNT_BY_HEADER = {
    b"*%d" % count: 1 + 2 * count for count in range(1, MAX_UNAUTHENTICATED_ARGS + 1)
}
_BULK_HEADER_BY_LENGTH = [b"$%d" % length for length in range(4096)]


class RespError(ValueError):
    """The client violated the protocol, and the rest of its stream cannot be parsed."""


class RequestParser:
    """Splits the byte stream of one connection into requests."""

    def __init__(self, authenticated: bool) -> None:
        self.authenticated = authenticated
        """Whether the client has authenticated, which raises the size limits. It may change between
        two yielded requests."""
        self._args: list[bytes] = []
        self._args_bytes = 0
        self._missing_args = 0
        self._chunks: list[bytes] = []
        """The received part of an incomplete line or argument."""
        self._missing_bytes = 0
        """A lower bound on the bytes needed to complete the current line or argument."""

    @property
    def is_mid_request(self) -> bool:
        """Whether the parser holds the beginning of a request that is not complete yet."""
        return bool(self._missing_args or self._chunks)

    def feed(self, data: bytes) -> Iterator[list[bytes]]:
        """Yield each request that ``data`` completes, as its command name and arguments.

        Raises `RespError`, or a plain ValueError for a length that is not a number.
        """
        if self._chunks:
            # Joining on every call would take quadratic time for a large argument.
            self._chunks.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return
            data = b"".join(self._chunks)
            self._chunks.clear()
        elif not self._missing_args:
            requests = _split_simple_requests(data)
            if requests is not None:
                yield from requests
                return
        yield from self._parse(data)

    def _parse(self, data: bytes) -> Iterator[list[bytes]]:
        # Each reader returns the position after what it consumed, and consumes nothing if its
        # element is incomplete.
        position = 0
        self._missing_bytes = 1
        while position < len(data):
            start = position
            if self._missing_args:
                position = self._read_bulk_strings(data, start)
            elif data[start] == _ARRAY_MARKER:
                position = self._read_array_header(data, start)
            else:
                position = self._read_inline(data, start)
            if position == start:
                self._chunks.append(data[start:])
                return
            if self._args and not self._missing_args:
                request, self._args, self._args_bytes = self._args, [], 0
                yield request
        if self._args_bytes > MAX_REQUEST_BYTES:
            raise RespError("the request is too long")

    def _read_inline(self, data: bytes, position: int) -> int:
        line_end = data.find(b"\n", position)
        if line_end < 0:
            if len(data) - position >= _MAX_INLINE_BYTES:
                raise RespError("too big inline request")
            return position
        args = data[position:line_end].split()
        if args:
            _reject_other_protocols(args)
            self._args = args
        return line_end + 1

    def _read_array_header(self, data: bytes, position: int) -> int:
        line_end = data.find(b"\r\n", position, position + _MAX_HEADER_BYTES)
        if line_end < 0:
            _check_partial_header(len(data) - position)
            return position
        count = int(data[position + 1 : line_end])
        if not self.authenticated and count > MAX_UNAUTHENTICATED_ARGS:
            raise RespError("unauthenticated multibulk length")
        if count > MAX_ARGS:
            raise RespError("invalid multibulk length")
        self._missing_args = max(0, count)
        return line_end + _CRLF_SIZE

    def _read_bulk_strings(self, data: bytes, position: int) -> int:
        end = len(data)
        while self._missing_args:
            line_end = data.find(b"\r\n", position, position + _MAX_HEADER_BYTES)
            if line_end < 0:
                _check_partial_header(end - position)
                break
            length = int(data[position + 1 : line_end])
            if data[position] != _BULK_MARKER:
                raise RespError(f"expected '$', got '{chr(data[position])}'")
            arg_start = line_end + _CRLF_SIZE
            next_position = arg_start + length + _CRLF_SIZE
            if next_position > end:
                self._check_arg_length(length)
                self._missing_bytes = next_position - end
                break
            if not 0 <= length <= MAX_UNAUTHENTICATED_ARG_BYTES:  # Short arguments skip the call.
                self._check_arg_length(length)
            self._args.append(data[arg_start : arg_start + length])
            self._args_bytes += length
            self._missing_args -= 1
            position = next_position
        return position

    def _check_arg_length(self, length: int) -> None:
        if not self.authenticated and length > MAX_UNAUTHENTICATED_ARG_BYTES:
            raise RespError("unauthenticated bulk length")
        if length < 0:
            raise RespError("invalid bulk length")
        if length > MAX_REQUEST_BYTES - self._args_bytes:
            raise RespError(SIZE_LIMITS)


def _check_partial_header(size: int) -> None:
    if size >= _MAX_HEADER_BYTES:
        raise RespError("invalid length")


def _split_simple_requests(data: bytes) -> list[list[bytes]] | None:
    """Parse ``data`` on a fast path that costs half as much, or return None if it does not apply.

    The fast path handles complete requests whose arguments are short and contain no CRLF. Such a
    request splits into a header line, followed by lines that alternate between a length and an
    argument.
    """
    if len(data) > _FAST_PATH_MAX_BYTES:
        return None
    lines = data.split(b"\r\n")
    requests = []
    position, last = 0, len(lines) - 1
    try:
        while position < last:
            end = position + _LINE_COUNT_BY_HEADER[lines[position]]
            args = lines[position + 2 : end : 2]
            if lines[position + 1 : end : 2] != [_BULK_HEADER_BY_LENGTH[len(arg)] for arg in args]:
                return None
            requests.append(args)
            position = end
    except LookupError:
        return None
    is_complete = position == last and not lines[last]
    return requests if is_complete else None


def _reject_other_protocols(args: list[bytes]) -> None:
    """Raise RespError for an inline request that is really a line of HTTP or TLS.

    Any web page can make the browser send a POST to this port. Without this check, each line of its
    body would run as a command. Redis looks only for ``POST`` and ``Host:``. This function also
    rejects an HTTP request line with any method, because ``SET /key HTTP/1.1`` would be a valid
    command.
    """
    is_request_line = len(args) == 3 and args[1].startswith(b"/") and args[2].startswith(b"HTTP/")
    if is_request_line or args[0].upper() in (b"POST", b"HOST:"):
        raise RespError("this port speaks RESP, not HTTP")
    if args[0].startswith(_TLS_HANDSHAKE):
        raise RespError("this port speaks RESP, not TLS")
