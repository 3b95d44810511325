"""Receives OpenTelemetry spans over OTLP/HTTP and reports the slowest requests.

See https://opentelemetry.io/docs/specs/otlp/#otlphttp. Spans are attributed to the process at the
other end of the connection, regardless of the service that they name.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from heapq import nlargest
from http import HTTPStatus
from itertools import islice
from statistics import median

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
from kvtop.events import Emit, Health, LogLine, RequestTrace, Step, Target, TimedRequest
from kvtop.util import redact
from kvtop.util.async_tasks import CpuThrottle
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
_MAX_REQUESTS = 10
"""The slowest requests that are reported per process and interval."""
_REPORT_INTERVAL = 2.0
_MAX_STEPS = 100
_MAX_DEPTH = 50
_MAX_DURATIONS_PER_NAME = 200
_MAX_NAMES = 1000
_MAX_NAME_LENGTH = 200
_REMOTE_PARENT = 0x300
"""SPAN_FLAGS_CONTEXT_HAS_IS_REMOTE_MASK | SPAN_FLAGS_CONTEXT_IS_REMOTE_MASK"""
_ENTRY_KINDS = trace_pb2.Span.SPAN_KIND_SERVER, trace_pb2.Span.SPAN_KIND_CONSUMER


class SpanListener(StatusReporter):
    """An OTLP server on loopback that emits a RequestTrace per target every two seconds."""

    name = "otlp"

    def __init__(self, port: int, targets: Sequence[Target] = ()) -> None:
        self.port = port
        self._spans: dict[int, SpanTrees] = {}
        self._slowest: dict[int, list[TimedRequest]] = {}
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
                self.emit_slowest(emit)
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
        requests = self._slowest.get(pid, []) + trees.add(parsed)
        self._slowest[pid] = nlargest(_MAX_REQUESTS, requests, key=lambda r: r.ended - r.began)
        self._report(emit, Health.OK)

    def emit_slowest(self, emit: Emit) -> None:
        """Emit each target's slowest requests since the last call."""
        slowest, self._slowest = self._slowest, {}
        for pid, requests in slowest.items():
            if requests and pid in self._labels:
                usual = self._spans[pid].usual
                timed = tuple(
                    replace(request, median_seconds=usual(request.name)) for request in requests
                )
                emit(RequestTrace(time.monotonic(), self._labels[pid], timed=timed))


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
        )


class SpanTrees:
    """Assembles one process's spans into requests.

    Child spans end, and so arrive, before their parent. They are kept until the entry span does.
    """

    def __init__(self) -> None:
        self._children: OrderedDict[bytes, list[TraceSpan]] = OrderedDict()
        self._pending_count = 0
        self._durations: defaultdict[str, deque[float]] = defaultdict(
            lambda: deque(maxlen=_MAX_DURATIONS_PER_NAME)
        )

    def add(self, spans: Iterable[TraceSpan]) -> list[TimedRequest]:
        """Add spans, and return the requests that they complete."""
        entries = []
        for span in spans:
            if span.parent:
                self._children.setdefault(span.parent, []).append(span)
                self._pending_count += 1
            elif span.ended > span.began:
                entries.append(span)
        while self._pending_count > _MAX_WAITING_SPANS:
            self._pending_count -= len(self._children.popitem(last=False)[1])
        for span in entries:
            if len(self._durations) > _MAX_NAMES:
                self._durations.clear()
            self._durations[span.name].append(span.ended - span.began)
        return [self._request(span) for span in entries]

    def usual(self, name: str) -> float:
        """Return the median duration of the latest requests with this name, in seconds."""
        return median(self._durations.get(name) or (0.0,))

    def _request(self, entry: TraceSpan) -> TimedRequest:
        steps = tuple(self._steps(entry, entry.began, entry.ended, _MAX_DEPTH))
        if len(steps) > _MAX_STEPS:
            steps = _merge_by_name(steps)
        return TimedRequest(entry.name, entry.began, entry.ended, steps)

    def _steps(self, span: TraceSpan, began: float, ended: float, depth: int) -> Iterator[Step]:
        """Split a span into steps: its children, and its self time between them."""
        covered_until = began
        children = self._children.pop(span.id, []) if depth else []
        self._pending_count -= len(children)
        for child in sorted(children, key=lambda child: child.began):
            start, end = max(covered_until, child.began), min(child.ended, ended)
            if end > start:
                if start > covered_until:
                    yield Step(span.name, covered_until, start, span.thread)
                yield from self._steps(child, start, end, depth - 1)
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
