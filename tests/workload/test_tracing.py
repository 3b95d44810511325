"""Tracing of requests, and the classification of stalls."""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import select
import socket
import struct
import time
from collections.abc import Mapping
from types import SimpleNamespace

import pytest

from kvtop.model.events.requests import STALL_NAMES
from kvtop.workload import tracing
from kvtop.workload.clerk.load import Load, Mix
from kvtop.workload.node.batch_tracer import BatchTracer
from kvtop.workload.node.pending import Proposal
from kvtop.workload.rpc.frames import FrameReader, pack_frame
from kvtop.workload.tracing import RequestTracer, SlowestRows, StallReason, TypicalRows, write_trace

SO_ATTACH_FILTER = 26


def test_every_cause_is_known_to_the_analysis() -> None:
    assert set(StallReason) <= set(STALL_NAMES.values())


@pytest.mark.live
@pytest.mark.parametrize("stall", [(-0.05, 0.0), (0.03, 0.04)], ids=["before", "during"])
def test_a_batch_is_timed_from_its_start_or_from_an_earlier_stall(
    stall: tuple[float, float],
) -> None:
    tracer = RequestTracer(lambda report: None)
    tracer.slowest.threshold = 0.045
    writes = BatchTracer(tracer).writes

    while tracer.typical_writes.picks(time.monotonic() + 1):
        pass  # Those are recorded however quick they are.
    writes.start(1, [Proposal(b"", (), True, print)])
    now = time.monotonic()
    tracer.record_stall(StallReason.GC, now + stall[0], now + stall[1])
    writes.finish(1, quorum_at=now + 0.05, now=now + 0.05, last_node=2)

    assert tracer.slowest.take(1)


@pytest.mark.live
@pytest.mark.parametrize(
    ("loop_cpu", "run_queue", "other_cpu", "cause"),
    [
        (0.04, 0.0, 0.0, "other code"),
        (0.021, 0.019, 0.0, "other code"),
        (0.001, 0.0, 0.002, "a blocking call"),
        (0.001, 0.0, 0.03, "the GIL"),
        (0.001, 0.035, 0.03, "the GIL"),
        (0.002, 0.038, 0.0, "no CPU"),
    ],
)
def test_a_late_timer_is_classified_by_cpu_time_and_run_queue_delay(
    monkeypatch: pytest.MonkeyPatch, loop_cpu: float, run_queue: float, other_cpu: float, cause: str
) -> None:
    """With fake clocks, the loop is busy for a second, then idle, and then stalls for 40 ms."""
    start = time.monotonic() + 1
    clocks = SimpleNamespace(now=start, loop_cpu=0.0, other_cpu=0.0, run_queue=0.0)
    monkeypatch.setattr(time, "monotonic", lambda: clocks.now)
    monkeypatch.setattr(time, "thread_time", lambda: clocks.loop_cpu)
    monkeypatch.setattr(time, "process_time", lambda: clocks.loop_cpu + clocks.other_cpu)
    monkeypatch.setattr(os, "pread", lambda *_: b"0 %d 0" % (clocks.run_queue * 1e9))
    stalls: list[tracing.Row] = []
    tracer = RequestTracer(lambda report: stalls.extend(report["stalls"]))

    for tick in range(1, 400):
        clocks.now = now = start + tick / 100
        if tick <= 105:
            clocks.loop_cpu += 0.01
        tracer.tick(now, now)
        if tick == 140:
            clocks.now += 0.05
            clocks.loop_cpu += loop_cpu
            clocks.run_queue += run_queue
            clocks.other_cpu += other_cpu
            tracer.tick(now + 0.01, now + 0.05)
    monkeypatch.undo()

    assert [reported for reported, began, *_ in stalls if began < start + 4] == [cause]


@pytest.mark.live
def test_a_stall_right_after_a_large_value_is_blamed_on_that_value() -> None:
    time.sleep(0.3)  # an earlier test may have received a large value
    causes: list[str] = []
    tracer = RequestTracer(lambda rows: causes.extend(row[0] for row in rows["stalls"]))
    now = time.monotonic()
    for size in (1 << 20, 2 << 20):
        frame = pack_frame(1, bytes(size))
        reader = FrameReader()
        reader.feed(frame[:100])
        reader.feed(frame[100:])
        tracer.record_stall(StallReason.CODE, now, now + size / 1e8)
    tracer.tick(now, now)
    assert causes == ["a large value", "other code"]


@pytest.mark.live
def test_tcp_retransmits_are_reported_as_a_network_stall() -> None:
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    program = struct.pack("HL", 1, ctypes.addressof(drop_all))
    causes: list[str] = []
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        tracer = RequestTracer(lambda rows: causes.extend(row[0] for row in rows["stalls"]))
        sender.send(b"arrives")
        receiver.recv(100)
        tracer.tick(now := time.monotonic(), now)
        assert causes == []
        try:
            receiver.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
        except PermissionError:
            pytest.skip("this kernel requires CAP_NET_ADMIN for a filter on a TCP socket")
        sender.send(b"lost")
        while not causes:
            time.sleep(0.05)
            now += tracing.REPORT_SECONDS
            tracer.tick(now, now)
    assert causes == ["the network"]


def test_the_threshold_carries_over_so_that_fewer_rows_are_built() -> None:
    slowest, built = SlowestRows(10), []
    for _ in range(5):
        built.append(0)
        for number in range(1000):
            seconds = number * 377 % 1000 / 50_000
            if seconds > slowest.threshold:
                slowest.add(seconds, (number,))
                built[-1] += 1
        assert len(slowest.take(10)) == 10
    assert built[-1] < built[0]


def test_the_threshold_drops_back_after_an_interval_of_very_slow_requests() -> None:
    slowest = SlowestRows(2)
    for _ in range(3):
        slowest.add(5.0, ())
    slowest.take(2)
    assert slowest.threshold < 0.04


@pytest.mark.live
async def test_an_operation_delayed_by_the_previous_one_records_when_it_was_sent() -> None:
    class Client:
        port, request_number, retried_at, retry_reason = 1, 2, 0.0, ""

        async def get(self, key: bytes) -> None:
            sent_at.append(time.monotonic())
            await asyncio.sleep(0.02)

        async def put(self, key: bytes, value: bytes) -> None:
            """No client here writes."""

    sent_at: list[float] = []
    mix = Mix(clients=1, reads=1, writes=0, value_size=1, keys=1, rate=1000, operations=3)
    load = Load(mix, lambda number: Client(), lambda error: None)
    load.tracer = RequestTracer(lambda report: None)
    await load.run()
    rows = load.tracer.slowest.take(10) + load.tracer.typical_reads.take()
    # By their ends: a timer's error can move the first one's beginning past that of the second.
    rows.sort(key=lambda row: row[1])
    for at, (began, _, _, _, _, sent, *_) in list(zip(sent_at, rows, strict=True))[1:]:
        assert began < sent <= at


def test_processes_pick_their_typical_rows_at_the_same_times() -> None:
    times = [step / 100 for step in range(100, 300)]
    early, late = TypicalRows(1), TypicalRows(1)
    of_early = [began for began in times if early.picks(began)]
    _, *of_late = (began for began in times[37:] if late.picks(began))
    assert of_late and of_late == of_early[-len(of_late) :]


@pytest.mark.live
def test_a_quick_sync_is_reported_only_if_it_is_typical() -> None:
    reports: list[Mapping[str, list[tracing.Row]]] = []
    tracer = RequestTracer(reports.append)
    now = time.monotonic()
    for _ in range(100):
        tracer.record_sync(now, now + 0.0001)
    tracer.tick(now, now)
    [report] = reports
    assert 0 < len([row for row in report["stalls"] if row[0] == StallReason.FDATASYNC]) < 10


def test_a_long_report_is_divided_into_lines_that_a_pipe_takes_whole(
    capfd: pytest.CaptureFixture[str],
) -> None:
    rows = [(number, "x" * 100) for number in range(200)]
    write_trace({"rows": rows, "stalls": []})
    lines = capfd.readouterr().out.splitlines(keepends=True)
    assert max(map(len, lines)) <= select.PIPE_BUF
    assert [tuple(row) for line in lines for row in json.loads(line)["rows"]] == rows
