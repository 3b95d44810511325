"""Observations of single requests: their messages, and what the threads behind them did.

An *exchange* is a message with its response: a *request* that a process served, or a *call* that it
made to another server. Both have the same four times, but in a different order:

    a request   began          read          responded          ended
                | in a queue   | is handled  | is being sent    |

    a call      began               responded                 read
                | the server works  | the response is unread  |

A call has ``ended`` with the arrival of its response's last byte, which may be before or after
``read``. A called server on this machine is *followed* if kvtop traces its requests too.

The events hold no conclusion. `kvtop.analysis.requests.attribution` divides each request's time,
so a change to it also applies to existing recordings.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from kvtop.model.events.threads import ThreadInterval

MIN_SECONDS_TO_FOLLOW = 0.0005
"""The shortest wait or call for which kvtop follows what the awaited thread or server did."""
SECONDS_AROUND_REQUEST = 0.002
"""How long before and after a replicated request the work of a member is recorded. That shows
whether the work began and ended with the request."""
DATABASE_ERROR = "error"
"""The status of any failed query or command, whether the client or the server was at fault."""
MAX_HOPS = 4
"""The longest chain of server-to-server calls that is followed for one request."""
MAX_WAKERS = 5
"""The most wakers followed in a chain of wake-ups (A woken by B, B by C, ...). In a JVM, it takes
four to reach the garbage collector.
"""


class ObservedExchange(NamedTuple):
    """A request that a process served, or a call it made to a server. Times are monotonic."""

    id: int
    """The exchange's ID, a positive number that is unique within one `RequestObservations`."""
    is_call: bool
    pid: int
    first_thread: int
    """The thread that read the request, or sent the call."""
    last_thread: int
    """The thread that sent (for a request) or read (for a call) the end of the response."""
    began: float
    """When a served request had fully arrived, or when an outgoing call was sent."""
    read: float
    """When the process began to read a served request, or the response to an outgoing call."""
    responded: float
    """When the first byte of the response was sent (for a request) or arrived (for a call)."""
    ended: float
    """When the last byte of the response was sent (for a request) or arrived (for a call)."""
    endpoint: str
    """The server's address: "port 80" for a served request, "10.0.0.5:80" for an outgoing call, or
    "Unix socket"."""
    name: str
    """The route, command or query. Empty for an outgoing call whose protocol is encrypted or
    unknown."""
    parent: int = 0
    """The ID of the exchange that caused this one, or 0. An outgoing call's parent is the request
    being served: the tracer guesses it, and `kvtop.analysis.requests.observed` checks the guess. A
    request's parent is the client's call that sent it.
    """
    previous: int = 0
    """The ID of the preceding outgoing call on the same thread, or 0. That is the last call whose
    response the thread had read before sending this call or response. These IDs link a request's
    calls even if ``parent`` is 0.
    """
    messages: int = 1
    """The number of pipelined commands or queries in an outgoing call."""
    connecting: float | None = None
    """When connecting began; None unless the call was the first on a new TCP connection."""
    connected: float | None = None
    """When the connection was established; None unless the call opened a new TCP connection."""
    is_handshake: bool = False
    """Whether the exchange only sets up a connection, as TLS and the login to a database do."""
    status: str = ""
    """The status of the response, such as "200" or `DATABASE_ERROR`; empty if unknown."""
    response_parts: int = 1
    """The number of writes or reads that the response took."""
    response_bytes: int = 0
    client_seconds: float = 0.0
    """The time spent waiting for a slow client while sending the response."""
    is_unanswered: bool = False
    """Whether the response was still missing when the tracer last saw the exchange. ``responded``,
    ``ended`` and a call's ``read`` are then set to that moment. A response that stalled before
    reaching its Content-Length also counts, but keeps its real ``responded``.
    """
    has_all_calls: bool = True
    """Whether all of a request's outgoing calls were recorded. Sampling or lack of room can drop
    short calls."""
    stalled_seconds: float = 0.0
    """For a response that stalled before reaching its Content-Length, how long the client waited
    after the last byte. ``ended`` is then the end of that wait.
    """
    held_seconds: float = 0.0
    """How long TCP held back the response after the server's last write, as Nagle's algorithm does.
    ``ended`` is then the end of that delay.
    """

    @property
    def seconds(self) -> float:
        """The time from beginning to end."""
        return self.ended - self.began

    @property
    def is_abandoned(self) -> bool:
        """Whether the connection is known to have been closed without a response.

        This requires ``has_all_calls``, to exclude exchanges whose response was only missed because
        tracing was paused.
        """
        return not self.response_parts and not self.is_unanswered and self.has_all_calls


class NamedThread(NamedTuple):
    """A thread and its name. A process has the name of its main thread."""

    tid: int
    name: str


class RequestObservations(Struct, frozen=True):
    """Detailed traces of one second's slowest requests, and of some typical requests.

    The BPF request tracer emits one such *batch* about once a second while the profiled processes
    get requests.
    """

    time: float
    requests: tuple[int, ...]
    """The IDs of the requests selected for detailed tracing. ``exchanges`` holds these requests,
    and the exchanges that they depended on.
    """
    exchanges: tuple[ObservedExchange, ...]
    intervals: tuple[ThreadInterval, ...]
    """The states of the threads involved, in time order for each thread. Sums of short periods
    appear unbroken, so `ThreadInterval.is_sum` is False.
    """
    thread_names: tuple[NamedThread, ...] = ()

    @property
    def size(self) -> int:
        """The number of exchanges and intervals."""
        return len(self.exchanges) + len(self.intervals)
