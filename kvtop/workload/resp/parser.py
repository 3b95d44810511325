r"""Parses the requests of Redis clients: ``GET key`` on a line (inline), or what programs send:

    *2\r\n  $3\r\nGET\r\n  $3\r\nkey\r\n      (without the spaces)

``*`` is the number of words, ``$`` the length of the next one. A length is only a claim of the
client: no memory is taken for it before its bytes have come.
"""

from __future__ import annotations

from collections.abc import Iterator

MAX_REQUEST = 16 << 20
MAX_WORDS = 1 << 20
UNTRUSTED_WORDS, UNTRUSTED_BYTES = 10, 16 << 10
"""Words of a request, and bytes of each, before the client has given its password (as Redis)."""
_MAX_LINE = 64 << 10
_MAX_LENGTH_LINE = 32
_ARRAY, _BULK = b"*$"
_TLS_HANDSHAKE = b"\x16\x03"
_LINES_OF_REQUEST = {b"*%d" % words: 2 * words + 1 for words in range(1, UNTRUSTED_WORDS + 1)}
"""By the first line of a request: one that begins with ``*2`` has five."""
_LENGTH_LINES = [b"$%d" % length for length in range(4096)]


class RespError(ValueError):
    """The connection is of no use any more; the text says why."""


class RequestParser:
    def __init__(self, trusted: bool) -> None:
        self.trusted = trusted
        """Whether the client has given its password, or need not."""
        self._words: list[bytes] = []
        self._missing_words = 0
        """Words that the request lacks; 0 between two requests."""
        self._size = 0
        """Bytes of its words that have come."""
        self._pieces: list[bytes] = []
        """The beginning of a word or line that is not whole yet."""
        self._missing_bytes = 0
        """Bytes that it lacks at least."""

    def feed(self, data: bytes) -> Iterator[list[bytes]]:
        """Yield every request that is whole now. A ValueError ends the stream."""
        if not self._missing_words and not self._pieces:
            requests = _split_plain(data)
            if requests is not None:
                yield from requests
                return
        if self._pieces:
            # Joining only once a word is whole keeps a large one linear in its size.
            self._pieces.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return
            data = b"".join(self._pieces)
            self._pieces.clear()
        position, end = 0, len(data)
        missing = 1
        while position < end:
            if not self._missing_words and data[position] != _ARRAY:
                # An inline request.
                line_end = data.find(b"\n", position)
                if line_end < 0:
                    _check_line(end - position, _MAX_LINE)
                    break
                if words := data[position:line_end].split():
                    _refuse_browser(words)
                    yield words
                position = line_end + 1
                continue
            line_end = data.find(b"\r\n", position, position + _MAX_LENGTH_LINE)
            if line_end < 0:
                _check_line(end - position, _MAX_LENGTH_LINE)
                break
            length = int(data[position + 1 : line_end])
            if not self._missing_words:
                # The line is like *2: a request begins.
                self._check_word_count(length)
                self._missing_words = max(0, length)
                position = line_end + 2
                continue
            # The line is like $3: a word follows.
            if data[position] != _BULK:
                raise RespError(f"expected '$', got '{chr(data[position])}'")
            word_end = line_end + 2 + length
            if word_end + 2 > end or not 0 <= length <= UNTRUSTED_BYTES:
                self._check_word_size(length)
            if word_end + 2 > end:
                missing = word_end + 2 - end
                break
            self._words.append(data[line_end + 2 : word_end])
            self._size += length
            position = word_end + 2
            self._missing_words -= 1
            if not self._missing_words:
                words, self._words, self._size = self._words, [], 0
                yield words
        if position < end:
            self._pieces.append(data[position:])
            self._missing_bytes = missing
        elif self._size > MAX_REQUEST:
            raise RespError("the request is too long")

    def _check_word_count(self, count: int) -> None:
        if not self.trusted and count > UNTRUSTED_WORDS:
            raise RespError("unauthenticated multibulk length")
        if count > MAX_WORDS:
            raise RespError("invalid multibulk length")

    def _check_word_size(self, size: int) -> None:
        if not self.trusted and size > UNTRUSTED_BYTES:
            raise RespError("unauthenticated bulk length")
        if not 0 <= size <= MAX_REQUEST - self._size:
            raise RespError("invalid bulk length")


def _split_plain(data: bytes) -> list[list[bytes]] | None:
    """Split data of whole requests with short words, at half the cost; return None for other data.

    Every second line is then a word, and the line before it has its length. Most data is so.
    """
    if len(data) > _MAX_LINE:
        return None
    lines = data.split(b"\r\n")
    requests = []
    position, last = 0, len(lines) - 1
    try:
        while position < last:
            end = position + _LINES_OF_REQUEST[lines[position]]
            words = lines[position + 2 : end : 2]
            if lines[position + 1 : end : 2] != [_LENGTH_LINES[len(word)] for word in words]:
                return None
            requests.append(words)
            position = end
    except LookupError:
        return None
    return None if position > last or lines[last] else requests


def _refuse_browser(words: list[bytes]) -> None:
    """Raise RespError for an inline request that is really a line of HTTP or TLS.

    Any web page can make the browser send a POST to this port. Without this check, each line of
    its body would run as a command. Redis looks for ``POST`` and ``Host:``. The request line is
    checked here for any method, because ``SET /key HTTP/1.1`` is a valid command.
    """
    is_request_line = len(words) == 3 and words[1][:1] == b"/" and words[2].startswith(b"HTTP/")
    if is_request_line or words[0].upper() in (b"POST", b"HOST:"):
        raise RespError("this port speaks RESP, not HTTP")
    if words[0].startswith(_TLS_HANDSHAKE):
        raise RespError("this port speaks RESP, not TLS")


def _check_line(size: int, max_size: int) -> None:
    if size >= max_size:
        raise RespError("too big inline request" if max_size == _MAX_LINE else "invalid length")
