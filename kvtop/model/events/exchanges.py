"""Observations of single requests: their messages, and what the threads behind them did.

They hold no conclusion. `kvtop.analysis.requests.attribution` divides each request's time, so a
change to it also applies to existing recordings.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from kvtop.model.events.threads import ThreadInterval

MIN_SECONDS_TO_FOLLOW = 0.0005
"""What lies behind a shorter wait or call is not recorded. Threads report such waits as sums."""
DATABASE_ERROR = "error"
"""The status of any failed query or command. It does not say whose fault that was."""
MAX_HOPS = 4
"""The longest chain of calls that is recorded."""
MAX_WAKERS = 5
"""The longest chain of threads that is recorded. A JVM needs four to reach its collector."""


class ObservedExchange(NamedTuple):
    """A request that a process served, or a call that it made. Times are monotonic seconds."""

    id: int
    """Positive, and unique within its report."""
    is_call: bool
    pid: int
    first_thread: int
    """The thread that read the request, or sent the call."""
    last_thread: int
    """The thread that sent or read the end of the response."""
    began: float
    """When the request had arrived in full, or when the call was sent."""
    read: float
    """When the process began to read the request, or the response to its call."""
    responded: float
    """When the first byte of the response was sent, or arrived."""
    ended: float
    """The same for its last byte."""
    endpoint: str
    """For a request "port 80", for a call "10.0.0.5:80", and for either "Unix socket"."""
    name: str
    """The route, command or query. A call has none if its protocol is encrypted or unknown."""
    parent: int = 0
    """The exchange that it was for: a call's request, or the call that a followed server got."""
    previous: int = 0
    """The call whose response the thread had read last, when it sent this call or this response."""
    messages: int = 1
    """For a call: how many pipelined commands or queries it carries."""
    connecting: float | None = None
    connected: float | None = None
    """Both are None unless the call was the first on a new TCP connection."""
    is_handshake: bool = False
    """Whether it only sets up a connection, as TLS and the login to a database do."""
    status: str = ""
    """Such as "200"; empty if unknown."""
    response_parts: int = 1
    """The number of writes or reads that the response took."""
    response_bytes: int = 0
    client_seconds: float = 0.0
    """The part of the time of sending the response in which the client set the pace."""
    is_unanswered: bool = False
    """Whether it is still in progress. Then ``ended`` is the time at which it was seen."""
    has_all_calls: bool = True
    """For a request: False if short calls were left out, by sampling or for lack of room."""

    @property
    def seconds(self) -> float:
        """The time from beginning to end."""
        return self.ended - self.began


class NamedThread(NamedTuple):
    """A thread and its name. A process has the name of its main thread."""

    tid: int
    name: str


class RequestObservations(Struct, frozen=True):
    """All that was seen of the slowest requests of one interval, and of some typical ones."""

    time: float
    requests: tuple[int, ...]
    """The IDs of those requests. The other exchanges are there because these depended on them."""
    exchanges: tuple[ObservedExchange, ...]
    intervals: tuple[ThreadInterval, ...]
    """Those of one thread are in order, and each fills its range."""
    thread_names: tuple[NamedThread, ...] = ()

    @property
    def size(self) -> int:
        """The number of exchanges and intervals."""
        return len(self.exchanges) + len(self.intervals)
