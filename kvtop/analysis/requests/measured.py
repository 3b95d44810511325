"""Returns the requests of a time range with their stages, for the route tables and request lists.

Each batch of observations goes through `attribution` once, and the result is cached.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from heapq import nlargest
from math import inf
from weakref import WeakKeyDictionary

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.commit_waits import commit_futexes
from kvtop.analysis.requests.event_loops import with_own_work_only
from kvtop.analysis.requests.gil import gil_futexes
from kvtop.analysis.requests.goroutines import go_processes
from kvtop.analysis.requests.replication import (
    AwaitedPeers,
    awaited_peers,
    reply_periods,
)
from kvtop.analysis.requests.selection import with_slowest
from kvtop.analysis.requests.stages import (
    Request,
)
from kvtop.analysis.requests.traces import store_requests
from kvtop.model.events import (
    ServedRequests,
)
from kvtop.model.state.history import KeptBatch
from kvtop.model.state.run_state import RunState

_SECONDS_TO_KEEP_UNUSED = 10.0
"""How long an analyzed request stays cached after its last use. Each takes 4 kB, and an open view
uses its requests more often than this."""
MAX_SLOWEST_REQUESTS = 200
_SECONDS_AROUND_BLOCKED_QUERY = 5.0
"""Seconds for which a process counts as blocked before and after kvtop's polling finds its query
waiting for a database lock. The margin is needed because polling catches only some of the blocked
queries.
"""


class _Explained(Struct):
    requests: list[Request]
    peers: Mapping[int, AwaitedPeers]
    """The replication peers, by PID, that the cached requests were analyzed with. If later evidence
    changes them, the entry is recomputed."""
    used_at: float = -inf


_EXPLAINED = WeakKeyDictionary[RunState, dict[KeptBatch, _Explained]]()


def _explained(state: RunState, batches: Sequence[KeptBatch]) -> list[tuple[float, Request]]:
    """Divide the batches' requests into stages, and return (batch time, request) pairs.

    The result is cached per batch.
    """
    cached, now = _EXPLAINED.get(state, {}), state.newest
    with_peers = [interval for interval in state.requests.served.items if interval.peer_calls]
    peers = {batch: awaited_peers(with_peers, batch.time) for batch in batches}
    new = [batch for batch in batches if batch not in cached or cached[batch].peers != peers[batch]]
    go = go_processes(state) if new else {}
    for batch in new:
        blocked_pids = _pids_with_blocked_queries(state, batch.time)
        periods = reply_periods(with_peers, batch.time)
        whole = batch.whole()
        gils, commits = gil_futexes(state, whole), commit_futexes(state, whole)
        attributor = Attributor(
            whole, go, state.threads.by_tid, blocked_pids, peers[batch], periods, gils, commits
        )
        cached[batch] = _Explained(attributor.requests(), peers[batch])
    for batch in batches:
        cached[batch].used_at = now
    used_since = now - _SECONDS_TO_KEEP_UNUSED
    _EXPLAINED[state] = {key: entry for key, entry in cached.items() if entry.used_at >= used_since}
    return [(batch.time, request) for batch in batches for request in cached[batch].requests]


def _pids_with_blocked_queries(state: RunState, time: float) -> set[int]:
    """Return the PIDs whose queries were seen waiting for a database lock around ``time``."""
    pids = set()
    for pid, readings in state.activity.processes.items():
        for reading in reversed(readings):
            if reading.time < time - _SECONDS_AROUND_BLOCKED_QUERY:
                break
            is_near = reading.time <= time + _SECONDS_AROUND_BLOCKED_QUERY
            if is_near and reading.query and reading.lock_holder:
                pids.add(pid)
    return pids


def measured_requests(
    state: RunState,
    start: float,
    end: float,
    select: Callable[[Sequence[KeptBatch]], Sequence[KeptBatch]] = list,
) -> list[Request]:
    """Return the requests that were observed in detail and reported in a time range, with stages.

    This includes requests still unanswered at the end of the range. ``select`` chooses which of the
    range's batches of observations are analyzed. If those batches contain no requests, return the
    requests that kvtop's own Raft store has traced instead.
    """
    batches = [batch for batch in state.requests.observed.items if start <= batch.time <= end]
    # An unanswered request is reported every second, and once more when it ends. To count it only
    # once, unanswered requests are taken only from the range's last batch.
    newest = max(
        (interval.time for interval in state.requests.served.items if interval.time <= end),
        default=end,
    )
    names = renamed_routes(
        interval for interval in state.requests.served.items if start <= interval.time <= end
    )
    explained = [
        request
        for time, request in _explained(state, select(batches))
        if time >= newest or not request.is_unanswered
    ]
    from_kernel = [
        replace(request, name=names[request.name]) if request.name in names else request
        for request in with_own_work_only(state, explained)
    ]
    return from_kernel or store_requests(state, start, end)


def slowest_requests(
    state: RunState, start: float, end: float, route: str | None = None
) -> list[Request]:
    """Return the slowest requests observed in detail, of one route or of all, slowest first."""
    names = renamed_routes(
        interval for interval in state.requests.served.items if start <= interval.time <= end
    )

    def is_wanted(name: str) -> bool:
        return route in (None, names.get(name, name))

    select = partial(with_slowest, count=MAX_SLOWEST_REQUESTS, is_wanted=is_wanted)
    requests = (
        request
        for request in measured_requests(state, start, end, select)
        if route in (None, request.name)
    )
    return nlargest(MAX_SLOWEST_REQUESTS, requests, key=lambda request: request.seconds)


def renamed_routes(intervals: Iterable[ServedRequests]) -> dict[str, str]:
    """Map the earlier names of routes to the templates that have replaced them.

    The collector may list ``/users/alice`` as a route before it learns that the last segment is a
    parameter. Requests that were recorded under the old name belong to the latest template.
    """
    names: dict[str, str] = {}
    templates: dict[str, str] = {}
    listed_since = set[str]()  # Names still listed later are real routes, perhaps on another port.
    # Going backward visits each name once. Clients can cause thousands in every interval.
    for interval in reversed(list(intervals)):
        listed_since.update(stats.name for stats in interval.routes)
        latest = {old: templates.get(new, new) for old, new in interval.renamed_routes}
        templates |= latest
        for old in latest.keys() - listed_since:
            names.setdefault(old, latest[old])
    return names
