"""Receives OpenTelemetry spans over OTLP/HTTP and reports the requests that they time.

See https://opentelemetry.io/docs/specs/otlp/#otlphttp. Spans are attributed to the process at the
other end of the connection, regardless of the service that they name.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from heapq import nlargest
from http import HTTPStatus
from itertools import islice
from math import floor, log

import psutil
from google.protobuf.message import DecodeError
from opentelemetry.proto.trace.v1 import trace_pb2

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.otlp_request import (
    CONTENT_TYPE,
    MAX_BODY_BYTES,
    check_request,
    has_gzip_body,
    parse_spans,
)
from kvtop.collectors.requests.route_stats import MAX_ROUTES
from kvtop.events import (
    OTHER_ROUTES,
    Emit,
    Health,
    LogLine,
    RequestTrace,
    RouteStats,
    ServedRequests,
    Step,
    Target,
    TimedRequest,
)
from kvtop.util import redact
from kvtop.util.async_tasks import CpuThrottle
from kvtop.util.histogram import Histogram
from kvtop.util.http_stream import ServerStream, encode_response
from kvtop.util.sanitize import safe_text

THREAD_KEY = "thread.native_id"
"""The attribute with the kernel's thread ID. The standard ``thread.id`` is a runtime's own."""
_HOST = "127.0.0.1"
MAX_CONNECTIONS = 64
"""Beyond this the oldest is closed, so idle clients cannot lock exporters out."""
_MAX_BODIES_IN_MEMORY = 4
_REQUEST_SECONDS = 10.0
"""The default timeout of OpenTelemetry's exporters."""
_MAX_ATTRIBUTES = 256
"""Attributes of a span that are searched. The SDKs send at most 128 by default."""
_MAX_WAITING_SPANS = 20_000
_MAX_SLOWEST = 10
_MAX_TYPICAL = 30
"""Requests that are reported with their steps in one interval. The others are only counted."""
_RATIO_OF_LATENCY_CLASS = 1.5
"""A route's table divides each latency like that of a similar request, so each class needs one."""
_MAX_NAMES = 1000
_REPORT_INTERVAL = 2.0
_MAX_SECONDS_BETWEEN_BATCHES = 10.0
"""The SDKs export every 5 s by default. Only a longer silence means that there are no requests."""
_MAX_STEPS = 100
_MAX_DEPTH = 50
_MAX_NAME_LENGTH = 200
_REMOTE_PARENT = 0x300
"""SPAN_FLAGS_CONTEXT_HAS_IS_REMOTE_MASK | SPAN_FLAGS_CONTEXT_IS_REMOTE_MASK"""
_ENTRY_KINDS = trace_pb2.Span.SPAN_KIND_SERVER, trace_pb2.Span.SPAN_KIND_CONSUMER


class SpanListener(StatusReporter):
    """An OTLP server on loopback that emits `ServedRequests`, and a `RequestTrace` per target."""

    name = "otlp"

    def __init__(self, port: int, targets: Sequence[Target] = ()) -> None:
        self.port = port
        self._spans: dict[int, SpanTrees] = {}
        self._interval = SpanInterval(time.monotonic())
        self._has_had_requests = False
        self._body_slots = asyncio.Semaphore(_MAX_BODIES_IN_MEMORY)
        self._deadlines: dict[asyncio.StreamWriter, asyncio.Timeout] = {}
        """The open connections, oldest first."""
        self._throttle = CpuThrottle()
        self._warned_of_unknown_sender = False
        self.retarget(targets)

    def retarget(self, targets: Sequence[Target]) -> None:
        """Accept spans from these processes from now on."""
        self._labels = {target.pid: target.label for target in targets}
        self._spans = {pid: self._spans.get(pid) or SpanTrees() for pid in self._labels}

    async def run(self, emit: Emit) -> None:
        """Serve until cancelled."""
        try:
            server = await asyncio.start_server(partial(self._serve, emit), _HOST, self.port)
        except OSError as error:
            reason = f"Cannot listen on port {self.port} ({error.strerror}): change --otlp."
            self._report(emit, Health.UNAVAILABLE, reason)
            emit(LogLine(time.monotonic(), self.name, "error", reason))
            return
        self.port = server.sockets[0].getsockname()[1]
        text = f"Accepting OpenTelemetry spans at http://{_HOST}:{self.port} from any local user"
        emit(LogLine(time.monotonic(), self.name, "info", text))
        try:
            while True:
                await asyncio.sleep(_REPORT_INTERVAL)
                self.end_interval(emit, time.monotonic())
        finally:
            server.close()

    async def _serve(
        self, emit: Emit, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        status = HTTPStatus.BAD_REQUEST
        try:
            with suppress(OSError, ValueError, DecodeError):
                async with asyncio.timeout(_REQUEST_SECONDS) as deadline:
                    self._admit(writer, deadline)
                    client_port = writer.get_extra_info("peername")[1]
                    await self._receive(ServerStream(reader), client_port, emit)
                    status = HTTPStatus.OK
            writer.write(encode_response(status, CONTENT_TYPE))
        finally:
            self._deadlines.pop(writer, None)
            writer.close()

    def _admit(self, writer: asyncio.StreamWriter, deadline: asyncio.Timeout) -> None:
        """Register a connection. If there are too many, let the oldest one time out now."""
        self._deadlines[writer] = deadline
        if len(self._deadlines) > MAX_CONNECTIONS:
            oldest = self._deadlines.pop(next(iter(self._deadlines)))
            if not oldest.expired():
                oldest.reschedule(0)

    async def _receive(self, stream: ServerStream, port: int, emit: Emit) -> None:
        """Read a request. Only bodies from profiled processes are kept in memory and parsed."""
        request = await stream.read_request()
        check_request(request)
        await self._throttle.pause()
        with self._throttle:
            pid = _find_sender(port, self.port, self._labels)
        if pid is None:
            await stream.discard_body(MAX_BODY_BYTES)
            self._warn_of_unknown_sender(emit)
            return
        async with self._body_slots:
            body = await stream.read_body(MAX_BODY_BYTES)
            await self._throttle.pause()
            with self._throttle:
                self._add_spans(pid, parse_spans(body, has_gzip_body(request)), emit)

    def _warn_of_unknown_sender(self, emit: Emit) -> None:
        if not self._warned_of_unknown_sender:
            self._warned_of_unknown_sender = True
            text = "Ignoring spans from a process that is not being profiled: see --attach."
            emit(LogLine(time.monotonic(), self.name, "warning", text))

    def _add_spans(self, pid: int, spans: Iterator[trace_pb2.Span], emit: Emit) -> None:
        trees = self._spans.get(pid)
        if trees is None:
            return  # the process exited while its body was being read
        # A list first: a malformed span must not leave the trees half updated.
        parsed = [TraceSpan.from_proto(span) for span in islice(spans, _MAX_WAITING_SPANS)]
        for entry, request in trees.add(parsed):
            self._interval.add(self._labels[pid], request, entry.is_error)
            self._has_had_requests = True
        self._report(emit, Health.OK)

    def end_interval(self, emit: Emit, now: float) -> None:
        """Emit the requests since the last report, unless their batch may still be on its way."""
        interval = self._interval
        if interval.is_empty and now - interval.began < _MAX_SECONDS_BETWEEN_BATCHES:
            return
        self._interval = SpanInterval(now)
        if self._has_had_requests:
            for trace in interval.traces(now):
                emit(trace)
            emit(interval.served(now))


class SpanInterval:
    """Counts the requests of one interval by name, and keeps the slowest and some typical ones."""

    def __init__(self, began: float) -> None:
        self.began = began
        self._latencies = defaultdict[str, Histogram](Histogram)
        self._errors = Counter[str]()
        self._slowest: list[tuple[str, TimedRequest]] = []
        self._typical: dict[tuple[str, int], tuple[str, TimedRequest]] = {}
        """By name and class of latency. Like the slowest, each has the label of its process."""

    @property
    def is_empty(self) -> bool:
        """Whether no request has been added."""
        return not self._latencies

    def add(self, label: str, request: TimedRequest, is_error: bool) -> None:
        """Add a request of the process with this label. Its duration must be positive."""
        has_room = request.name in self._latencies or len(self._latencies) < _MAX_NAMES
        name = request.name if has_room else OTHER_ROUTES
        self._latencies[name].add(request.seconds)
        self._errors[name] += is_error
        self._slowest.append((label, request))
        self._slowest.sort(key=lambda pair: pair[1].seconds, reverse=True)
        del self._slowest[_MAX_SLOWEST:]
        if len(self._typical) < _MAX_TYPICAL:
            latency_class = floor(log(request.seconds, _RATIO_OF_LATENCY_CLASS))
            self._typical.setdefault((name, latency_class), (label, request))

    def traces(self, now: float) -> list[RequestTrace]:
        """Return the requests that were kept, by process."""
        by_label = defaultdict[str, list[TimedRequest]](list)
        for label, request in dict.fromkeys([*self._slowest, *self._typical.values()]):
            by_label[label].append(request)
        return [RequestTrace(now, label, timed=tuple(own)) for label, own in by_label.items()]

    def served(self, now: float) -> ServedRequests:
        """Return the statistics of the names that took the most time, and one for the rest."""
        latencies, errors = defaultdict[str, Histogram](Histogram), Counter[str]()
        totals = {name: each.total_seconds() for name, each in self._latencies.items()}
        largest = nlargest(MAX_ROUTES, totals, key=totals.__getitem__)
        for name, histogram in self._latencies.items():
            route = name if name in largest else OTHER_ROUTES
            latencies[route].merge(histogram)
            errors[route] += self._errors[name]
        routes = tuple(
            RouteStats(
                name,
                latencies=tuple(sorted(each.buckets.items())),
                min_seconds=each.minimum,
                max_seconds=each.maximum,
                errors=errors[name],
            )
            for name, each in latencies.items()
        )
        seconds = now - self.began
        return ServedRequests(now, seconds, seconds, routes, is_from_spans=True)


def _find_sender(port: int, server_port: int, pids: Iterable[int]) -> int | None:
    """Find the process that has the connection from ``port`` to ``server_port`` on loopback."""
    addresses = (_HOST, port), (_HOST, server_port)
    for pid in pids:
        with suppress(psutil.Error):
            connections = psutil.Process(pid).net_connections("tcp4")
            if any((connection.laddr, connection.raddr) == addresses for connection in connections):
                return pid
    return None


@dataclass(frozen=True, slots=True)
class TraceSpan:
    """The parts of a span that kvtop uses. Times are seconds on CLOCK_MONOTONIC."""

    name: str
    began: float
    ended: float
    thread: int
    id: bytes
    parent: bytes
    """Empty for an entry span, with which a request enters the process."""
    is_error: bool = False

    @classmethod
    def from_proto(cls, span: trace_pb2.Span) -> TraceSpan:
        """Convert and sanitize a span from an exporter."""
        has_remote_parent = span.flags & _REMOTE_PARENT == _REMOTE_PARENT
        entry = span.kind in _ENTRY_KINDS or has_remote_parent
        attributes = islice(span.attributes, _MAX_ATTRIBUTES)
        thread = next((a.value.int_value for a in attributes if a.key == THREAD_KEY), 0)
        offset = time.time() - time.monotonic()
        return cls(
            safe_text(redact.text(span.name, _MAX_NAME_LENGTH), _MAX_NAME_LENGTH),
            span.start_time_unix_nano / 1e9 - offset,
            span.end_time_unix_nano / 1e9 - offset,
            thread if 0 < thread < 1 << 31 else 0,
            span.span_id[:8],
            b"" if entry else span.parent_span_id[:8],
            span.status.code == trace_pb2.Status.STATUS_CODE_ERROR,
        )


class SpanTrees:
    """Assembles one process's spans into requests.

    Child spans end, and so arrive, before their parent. They are kept until the entry span does.
    """

    def __init__(self) -> None:
        self._children: OrderedDict[bytes, list[TraceSpan]] = OrderedDict()
        self._pending_count = 0

    def add(self, spans: Iterable[TraceSpan]) -> list[tuple[TraceSpan, TimedRequest]]:
        """Add spans, and return the requests that they complete, each with its entry span."""
        entries = []
        for span in spans:
            if span.parent:
                self._children.setdefault(span.parent, []).append(span)
                self._pending_count += 1
            elif span.ended > span.began:
                entries.append(span)
        while self._pending_count > _MAX_WAITING_SPANS:
            self._pending_count -= len(self._children.popitem(last=False)[1])
        return [(span, self._request(span)) for span in entries]

    def _request(self, entry: TraceSpan) -> TimedRequest:
        counts = Counter[str]()
        steps = tuple(self._steps(entry, entry.began, entry.ended, _MAX_DEPTH, counts))
        if len(steps) > _MAX_STEPS:
            steps = _merge_by_name(steps)
        span_counts = tuple(counts.most_common(_MAX_STEPS))
        return TimedRequest(entry.name, entry.began, entry.ended, steps, span_counts=span_counts)

    def _steps(
        self, span: TraceSpan, began: float, ended: float, depth: int, counts: Counter[str]
    ) -> Iterator[Step]:
        """Split a span into steps: its children, and its self time between them.

        The names of the children are added to ``counts``.
        """
        covered_until = began
        children = self._children.pop(span.id, []) if depth else []
        self._pending_count -= len(children)
        counts.update(child.name for child in children)
        for child in sorted(children, key=lambda child: child.began):
            start, end = max(covered_until, child.began), min(child.ended, ended)
            if end > start:
                if start > covered_until:
                    yield Step(span.name, covered_until, start, span.thread)
                yield from self._steps(child, start, end, depth - 1, counts)
                covered_until = end
        if ended > covered_until:
            yield Step(span.name, covered_until, ended, span.thread)


def _merge_by_name(steps: Sequence[Step]) -> tuple[Step, ...]:
    """Merge steps with the same name, such as a thousand queries, and put the longest first.

    The merged steps are laid end to end, so only their durations are meaningful.
    """
    sums: defaultdict[tuple[str, int], float] = defaultdict(float)
    for step in steps:
        sums[step.name, step.thread] += step.ended - step.began
    merged, end = [], steps[0].began
    for name, thread in nlargest(_MAX_STEPS, sums, key=sums.__getitem__):
        began, end = end, end + sums[name, thread]
        merged.append(Step(name, began, end, thread))
    return tuple(merged)
