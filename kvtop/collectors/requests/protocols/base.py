"""The interface of a protocol's decoder, and the types that it takes and returns."""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from enum import Enum, auto
from http import HTTPStatus
from typing import ClassVar, NamedTuple

from msgspec import Struct

from kvtop.model.events.exchanges import DATABASE_ERROR
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util.bounded_dict import BoundedDict

MAX_LABEL_LENGTH = 120
_MAX_REMEMBERED_LABELS = 1024


class MessageKind(Enum):
    """The kind of a message, which decides whether it is timed as a request."""

    REQUEST = auto()
    OPAQUE = auto()
    """An encrypted or unknown message. It counts as a request as long as client and server send
    alternately.
    """
    LONG_POLL = auto()
    """A request that explicitly asks the server to wait for an event."""
    HANDSHAKE = auto()
    """A message that sets up the connection: TLS, or a database login."""
    MULTIPLEXED = auto()
    """A message on a connection where responses cannot be matched with their requests."""
    CONTROL = auto()
    """A message that is not timed: a disconnect, part of a stream, or an unfinished request."""


class RequestLabel(NamedTuple):
    """The kind and name of a message, derived from its first bytes."""

    kind: MessageKind
    name: str = ""
    """The route, command or query. Empty if only the port is known."""
    suffix: str = ""
    """The protocol to show after the port, such as " (TLS)", if there is no name."""
    may_be_long_poll: bool = True
    """Whether timing heuristics may classify this request as a long poll. This does not affect
    requests that explicitly ask to wait (`is_long_poll`).
    """
    has_path: bool = False
    """Whether the name is a method, a space and a path."""
    is_unknown_statement: bool = False
    """Whether the request runs a prepared statement whose SQL was not seen, and whose name is never
    reused for other SQL.
    """
    is_short_record: bool = False
    """Whether the message is a TLS record too short for HTTP/1, such as an HTTP/2 frame or SQL's
    COMMIT."""
    looks_multiplexed: bool = False
    """Whether the message looks like HTTP/2 over TLS: its first record has the size of a control
    frame, and the client sent more without waiting for a reply.
    """

    @property
    def is_handshake(self) -> bool:
        """Whether the message only sets up a connection."""
        return self.kind is MessageKind.HANDSHAKE

    @property
    def is_long_poll(self) -> bool:
        """Whether the client asks the server to wait."""
        return self.kind is MessageKind.LONG_POLL


UNKNOWN = RequestLabel(MessageKind.OPAQUE)
CONTROL = RequestLabel(MessageKind.CONTROL)


class Payload(Struct, frozen=True):
    """The captured bytes and total size of a request or a response."""

    head: bytes
    """The message's first bytes, possibly truncated."""
    size: int
    tail: bytes = b""
    """The message's last bytes: at least eight, with zeros for unknown bytes. A response may have
    up to 192.
    """

    @property
    def is_cut(self) -> bool:
        """Whether the message is longer than its captured ``head``."""
        return self.size > len(self.head)

    @property
    def ending(self) -> bytes:
        """The longest captured part of the message that reaches its end."""
        return self.tail if self.is_cut else self.head

    def ends_with(self, *endings: bytes) -> bool | None:
        """Return whether the message ends with one of ``endings``, or None if unknown."""
        if not self.is_cut:
            return self.head.endswith(endings)
        return self.tail.endswith(endings) if any(self.tail) else None


class DecodedRequest(Struct, frozen=True):
    """A decoded request."""

    label: RequestLabel
    is_complete: bool | None = None
    """Whether the client has sent the whole request, or None if unknown."""
    messages: int = 1


class Outcome(Struct, frozen=True):
    """A decoded response."""

    status: str = ""
    """The status, such as "200". Empty if it is not among the captured bytes."""
    is_error: bool = False
    is_complete: bool | None = None
    ends_at_first_byte: bool = False
    """Whether latency ends at the response's first byte, as for an event stream."""
    is_clients_turn: bool = False
    """Whether the response only says that the request is unfinished, like HTTP's 100 Continue and
    408 Request Timeout.
    """
    is_short: bool = False
    """Whether the body has fewer bytes so far than its Content-Length announces."""
    may_end_at_close: bool = False
    """Whether closing the connection is a regular end of this response, which does not truncate it.
    """


def is_server_error(status: int) -> bool:
    """Return whether an HTTP status is 5xx, except 501 and 505, which any client can provoke."""
    unsupported = HTTPStatus.NOT_IMPLEMENTED, HTTPStatus.HTTP_VERSION_NOT_SUPPORTED
    return status >= HTTPStatus.INTERNAL_SERVER_ERROR and status not in unsupported


def database_outcome(is_error: bool | None, is_complete: bool | None) -> Outcome:
    """Return the outcome for a protocol without status codes. ``is_error`` is None if unknown."""
    if is_error is None:
        return Outcome(is_complete=is_complete)
    return Outcome(DATABASE_ERROR if is_error else "OK", is_error, is_complete)


class DecodingBudget:
    """Limits the CPU time for decoding, because one hostile query can cost almost a millisecond."""

    def __init__(self) -> None:
        self._deadline = math.inf
        self._labels = BoundedDict[Hashable, RequestLabel | None](_MAX_REMEMBERED_LABELS)

    def renew(self, seconds: float) -> None:
        """Reset the budget to ``seconds`` of the current thread's CPU time."""
        self._deadline = time.thread_time() + seconds

    @property
    def is_spent(self) -> bool:
        """Whether the CPU budget is used up."""
        return time.thread_time() >= self._deadline

    def label(
        self, key: Hashable, compute: Callable[[], RequestLabel | None], when_spent: RequestLabel
    ) -> RequestLabel | None:
        """Return the label cached under ``key``, calling ``compute`` on a cache miss.

        If the budget is used up, a miss returns ``when_spent`` instead.
        """
        if key not in self._labels:
            if self.is_spent:
                return when_spent
            self._labels[key] = compute()
        return self._labels[key]


class ProtocolDecoder(ABC):
    """Decodes the exchanges of one connection, in order, with bounded memory."""

    has_notifications: ClassVar[bool] = True
    """Whether the server may send unsolicited data after a response."""
    needs_confirmation: ClassVar[bool] = False
    """Whether request names are trusted only after the server has answered in this protocol."""
    needs_whole_request: ClassVar[bool] = False
    """Whether to ignore an unanswered request that may be incomplete. It still counts if the server
    has made an outgoing call for it.
    """

    def __init__(self, budget: DecodingBudget) -> None:
        self._budget = budget

    @abstractmethod
    def request(self, message: Payload) -> DecodedRequest | None:
        """Decode a request, or return None if it is not of this protocol."""

    def response(self, message: Payload) -> Outcome | None:
        """Decode the response to the last request, or return None if it is of another protocol.

        This is called again whenever the response has grown.
        """
        return None

    def skip(self) -> None:  # noqa: B027 (most protocols have no such state)
        """Reset the decoder state that may be stale after some exchanges were missed."""


def shortened(name: str) -> str:
    """Shorten a name to at most `MAX_LABEL_LENGTH` characters."""
    return shorten_request(name, MAX_LABEL_LENGTH)
