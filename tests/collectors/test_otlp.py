"""Tests receiving spans from the real OpenTelemetry SDK, and assembling them into requests."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from opentelemetry.exporter.otlp.proto.http import Compression
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanKind, StatusCode, set_span_in_context

from kvtop.collectors.otlp import THREAD_KEY, SpanInterval, SpanListener, SpanTrees, TraceSpan
from kvtop.collectors.requests.route_stats import MAX_ROUTES
from kvtop.events import (
    OTHER_ROUTES,
    CollectorStatus,
    Event,
    Health,
    LogLine,
    RequestTrace,
    Role,
    ServedRequests,
    Target,
    TimedRequest,
)
from tests.collectors.helpers import running, until

ME = Target("service", os.getpid(), Role.OTHER)


@asynccontextmanager
async def listening(*targets: Target) -> AsyncIterator[tuple[SpanListener, list[Event]]]:
    events: list[Event] = []
    listener = SpanListener(0, targets)
    async with running(listener, events.append):
        await until(lambda: events)
        yield listener, events


def send(port: int) -> None:
    """Export a request with two child spans, the first of which has a hostile name."""
    url = f"http://127.0.0.1:{port}/v1/traces"
    provider = TracerProvider()
    exporter = OTLPSpanExporter(url, timeout=20, compression=Compression.Gzip)
    provider.add_span_processor(BatchSpanProcessor(exporter))
    tracer = provider.get_tracer("test")
    thread = {THREAD_KEY: threading.get_native_id()}
    second = 1_000_000_000
    request = tracer.start_span("GET /", kind=SpanKind.SERVER, start_time=second)
    inside = set_span_in_context(request)
    for name, start in (("\x1b[2J", 2), ("render", 5)):
        child = tracer.start_span(name, inside, attributes=thread, start_time=start * second)
        child.end((start + 2) * second)
    request.set_status(StatusCode.ERROR)
    request.end(8 * second)
    provider.shutdown()


async def test_spans_from_the_real_exporter_become_a_request() -> None:
    async with listening(ME) as (listener, events):
        await asyncio.to_thread(send, listener.port)
        listener.end_interval(events.append, time.monotonic())
    assert "from any local user" in next(
        event.text for event in events if isinstance(event, LogLine)
    )
    assert [event.health for event in events if isinstance(event, CollectorStatus)] == [Health.OK]
    (trace,) = (event for event in events if isinstance(event, RequestTrace))
    (request,) = trace.timed
    assert (trace.label, request.name, request.seconds) == ("service", "GET /", pytest.approx(7))
    (served,) = (event for event in events if isinstance(event, ServedRequests))
    assert [(route.name, route.count, route.errors) for route in served.routes] == [("GET /", 1, 1)]
    steps = [(step.name, round(step.ended - step.began), step.thread > 0) for step in request.steps]
    assert steps == [
        ("GET /", 1, False),
        ("\\x1b[2J", 2, True),
        ("GET /", 1, False),
        ("render", 2, True),
        ("GET /", 1, False),
    ]


async def test_spans_of_an_unprofiled_process_cause_one_warning() -> None:
    async with listening() as (listener, events):
        await asyncio.to_thread(send, listener.port)
        await asyncio.to_thread(send, listener.port)
        listener.end_interval(events.append, time.monotonic())
    assert [event.level for event in events if isinstance(event, LogLine)] == ["info", "warning"]
    assert not [event for event in events if isinstance(event, RequestTrace)]


HEADERS = b"Host: localhost\r\nContent-Type: application/x-protobuf\r\n"


@pytest.mark.parametrize(
    "request_",
    [
        b"GET /v1/traces HTTP/1.1\r\n" + HEADERS + b"Content-Length: 0\r\n\r\n",
        b"POST /v1/traces HTTP/1.1\r\nContent-Type: text/plain\r\n"
        b"Host: localhost\r\nContent-Length: 0\r\n\r\n",
        b"POST /v1/traces HTTP/1.1\r\n" + HEADERS + b"Content-Length: 99999999\r\n\r\n",
        b"POST /v1/traces HTTP/1.1\r\n" + HEADERS + b"Content-Length: 3\r\n\r\n\xff\xff\xff",
        b"POST /v1/traces HTTP/1.1\r\n" + HEADERS + b"Content-Encoding: gzip\r\n"
        b"Content-Length: 3\r\n\r\nabc",
        b"x" * 100_000,
    ],
)
async def test_malformed_requests_are_rejected(request_: bytes) -> None:
    async with listening(ME) as (listener, _):
        reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
        writer.write(request_)
        assert (await reader.readline()).startswith(b"HTTP/1.1 400 ")
        writer.close()


async def test_a_port_in_use_is_reported() -> None:
    async with listening(ME) as (listener, _):
        events: list[Event] = []
        await SpanListener(listener.port).run(events.append)
    (status,) = (event for event in events if isinstance(event, CollectorStatus))
    assert status.health is Health.UNAVAILABLE
    assert "change --otlp" in status.reason


def span(name: str, began: float, ended: float, id: str, parent: str = "") -> TraceSpan:
    return TraceSpan(name, began, ended, 0, id.encode(), parent.encode())


def steps(trees: SpanTrees, *spans: TraceSpan) -> list[tuple[str, float, float]]:
    ((_, request),) = trees.add(spans)
    return [(step.name, step.began, step.ended) for step in request.steps]


def test_child_spans_arrive_first_and_may_overlap() -> None:
    trees = SpanTrees()
    assert not trees.add([span("query", 2, 3, "c", "b"), span("b", 1, 4, "b", "a")])
    assert steps(trees, span("late", 3, 9, "d", "a"), span("a", 0, 6, "a")) == [
        ("a", 0, 1),
        ("b", 1, 2),
        ("query", 2, 3),
        ("b", 3, 4),
        ("late", 4, 6),
    ]


def test_a_thousand_queries_are_one_step() -> None:
    queries = [span("query", index, index + 0.75, str(index), "a") for index in range(1000)]
    assert steps(SpanTrees(), *queries, span("a", 0, 1000, "a")) == [
        ("query", 0, 750),
        ("a", 750, 1000),
    ]


def test_spans_without_a_request_are_forgotten() -> None:
    trees = SpanTrees()
    trees.add(span("lost", 0, 1, "", str(index)) for index in range(30_000))
    assert steps(trees, span("a", 0, 1, "0")) == [("a", 0, 1)]
    assert steps(trees, span("a", 0, 1, "29999")) == [("lost", 0, 1)]


def test_child_spans_are_counted_although_they_overlap() -> None:
    queries = [span("query", 1, 2, str(index), "a") for index in range(150)]
    ((_, request),) = SpanTrees().add([*queries, span("a", 0, 3, "a")])
    assert request.span_counts == (("query", 150),)


def test_a_fast_route_keeps_a_request_beside_many_slow_ones() -> None:
    interval = SpanInterval(0.0)
    for index in range(100):
        interval.add("shop", TimedRequest("slow", index, index + 1.0), is_error=False)
    interval.add("shop", TimedRequest("fast", 0.0, 0.001), is_error=False)
    (trace,) = interval.traces(2.0)
    assert [request.name for request in trace.timed] == ["slow"] * 10 + ["fast"]


def test_too_many_names_are_counted_together() -> None:
    interval = SpanInterval(0.0)
    for index in range(5000):
        interval.add("shop", TimedRequest(str(index), 0.0, 1.0), is_error=False)
    counts = {route.name: route.count for route in interval.served(2.0).routes}
    assert len(counts) <= MAX_ROUTES + 1
    assert OTHER_ROUTES in counts and sum(counts.values()) == 5000


async def test_the_pause_between_two_batches_is_not_an_interval_without_requests() -> None:
    async with listening(ME) as (listener, _):
        await asyncio.to_thread(send, listener.port)
        events: list[Event] = []
        now = time.monotonic()
        for later in (0, 4, 12):
            listener.end_interval(events.append, now + later)
    served = [event for event in events if isinstance(event, ServedRequests)]
    assert [event.time for event in served] == [now, now + 12]
    assert not served[-1].routes
