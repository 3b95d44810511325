"""Tells the routes of an encrypted or undecodable port apart by the stacks during its requests.

A handler is the function through which a framework enters the application. If that function only
dispatches, as a ``do_GET`` does, it is the callee in which some requests are and the others not.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import median

from msgspec import Struct

from kvtop.analysis.requests.stages import Request
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.stacks import StackTable

MIN_SHARE_OF_HANDLER = 0.6
"""Of the samples of a route or a request. With less, several handlers share its time."""
MIN_REQUESTS_OF_HANDLER = 3
"""The mean of fewer requests says little about the others."""
MIN_SAMPLES_IN_CALLEE = 2
"""Per request. A shorter callee is missing from the samples of some requests by mere chance."""
MIN_SHARE_OF_CALLEE = 0.9
"""Of its requests' samples. A callee with less is a step of a handler, and not dispatched to."""
MIN_RATIO_OF_OTHER_HANDLER = 1.5
"""Between median latencies. Those of a few requests to one handler differ by less."""
MAX_DISPATCHERS = 8
"""Middleware and decorators nest a few levels deep. Stacks from a target can be of any depth."""
MAX_CALLEES = 50
"""Of one function. Each is compared with all requests, and rarer ones have too few samples."""

CallPath = tuple[Frame, ...]


class SampledRequest(Struct, frozen=True):
    """A request, and how often its thread was seen in each `application_path`."""

    request: Request
    paths: Mapping[CallPath, int]


def application_path(table: StackTable, stack: int) -> CallPath:
    """Return the application's functions on a stack, from the first that other code has called."""
    path: list[Frame] = []
    for caller, frame in pairwise(table.resolved(stack)):
        is_own = code_origin(frame) is CodeOrigin.APPLICATION
        if is_own and (path or code_origin(caller) < CodeOrigin.ENTRY_POINT):
            path.append(frame.function)
    return tuple(path)


def are_alike(seen: Sequence[Request], unseen: Sequence[Request]) -> bool:
    """Return whether nothing but a lack of samples sets some requests apart from others."""
    if not seen or not unseen:
        return True
    shorter, longer = sorted(median(each.seconds for each in group) for group in (seen, unseen))
    return longer < MIN_RATIO_OF_OTHER_HANDLER * shorter


def group_by_handler(sampled: Iterable[SampledRequest]) -> dict[Frame, list[Request]]:
    """Return the requests of each handler. Those whose samples show none are left out."""
    by_entry = defaultdict[Frame, list[SampledRequest]](list)
    for each in sampled:
        entries = _callees(each, ())
        for entry, count in entries.most_common(1):
            if count >= MIN_SHARE_OF_HANDLER * entries.total():
                by_entry[entry].append(each)
    groups = defaultdict[Frame, list[Request]](list)
    for entry, own in by_entry.items():
        for handler, part in _divided(own, (entry,)):
            groups[handler] += (each.request for each in part)
    return {frame: own for frame, own in groups.items() if len(own) >= MIN_REQUESTS_OF_HANDLER}


def _divided(
    sampled: Sequence[SampledRequest], path: CallPath
) -> list[tuple[Frame, Sequence[SampledRequest]]]:
    """Divide the requests under a function among its callees, if these set some of them apart."""
    if len(path) > MAX_DISPATCHERS:
        return [(path[-1], sampled)]
    remaining = [(each, _callees(each, path)) for each in sampled]
    totals = sum((callees for _, callees in remaining), Counter[Frame]())
    parts = []
    for callee, _ in totals.most_common(MAX_CALLEES):
        counts = [callees[callee] for _, callees in remaining if callee in callees]
        if len(counts) < MIN_REQUESTS_OF_HANDLER or median(counts) < MIN_SAMPLES_IN_CALLEE:
            continue
        inside = [each for each, callees in remaining if callee in callees]
        if sum(counts) >= MIN_SHARE_OF_CALLEE * sum(sum(each.paths.values()) for each in inside):
            remaining = [(each, callees) for each, callees in remaining if callee not in callees]
            parts += _divided(inside, (*path, callee))
    if remaining:
        parts.append((path[-1], [each for each, _ in remaining]))
    return parts if len(parts) > 1 else [(path[-1], sampled)]


def _callees(sampled: SampledRequest, caller: CallPath) -> Counter[Frame]:
    """Count a request's samples by the function that follows a path."""
    counts, depth = Counter[Frame](), len(caller)
    for path, count in sampled.paths.items():
        if len(path) > depth and path[:depth] == caller:
            counts[path[depth]] += count
    return counts
