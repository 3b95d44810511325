"""What processes keep of slow requests."""

from __future__ import annotations

import asyncio
import ctypes
import os
import socket
import struct
import time

import pytest

from kvtop.workload import tracing
from kvtop.workload.clerk.load import Load, Mix
from kvtop.workload.node.batch_tracer import BatchTracer
from kvtop.workload.rpc.frames import FrameReader, pack_frame
from kvtop.workload.tracing import SlowestRows, Tracer

SO_ATTACH_FILTER = 26


@pytest.mark.parametrize("held", [(-0.05, 0.0), (0.03, 0.04)], ids=["before", "meanwhile"])
def test_a_turn_counts_from_its_begin_or_from_when_the_loop_was_held(
    held: tuple[float, float],
) -> None:
    tracer = Tracer(lambda told: None)
    tracer.slowest.threshold = 0.045
    turns = BatchTracer(tracer)
    now = time.monotonic()
    turns.take(True, 1, [(None,)])
    tracer.record_stall("garbage collection", now + held[0], now + held[1])
    turns.answered(True, 1, agreed=now + 0.05, now=now + 0.05, by=2)
    assert tracer.slowest.take(1)


@pytest.mark.parametrize(
    ("ran", "waited", "others", "kind"),
    [
        (0.04, 0.0, 0.0, "other code"),
        (0.021, 0.019, 0.0, "other code"),
        (0.001, 0.0, 0.002, "a blocking call"),
        (0.001, 0.0, 0.03, "the GIL"),
        (0.001, 0.035, 0.03, "the GIL"),
        (0.002, 0.038, 0.0, "no CPU"),
    ],
)
def test_a_late_loop_computed_slept_or_had_no_cpu_or_no_gil(
    monkeypatch: pytest.MonkeyPatch, ran: float, waited: float, others: float, kind: str
) -> None:
    """Whatever the thread did as a rule: before it was busy, and then idle.

    Which machine is how full at which moment is for the clocks to say.
    """
    start = time.monotonic() + 1
    seen, computed = [start, 0.0, 0.0], [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: seen[0])
    monkeypatch.setattr(time, "thread_time", lambda: seen[1])
    monkeypatch.setattr(time, "process_time", lambda: seen[1] + computed[0])
    monkeypatch.setattr(os, "pread", lambda *_: b"0 %d 0" % (seen[2] * 1e9))
    told: list[tuple[str, float]] = []
    tracer = Tracer(lambda rows: told.extend((row[0], row[1]) for row in rows["holds"]))
    for tick in range(1, 400):
        seen[0] = now = start + tick / 100
        seen[1] += 0.01 if tick <= 105 else 0.0
        tracer.tick(now, now)
        if tick == 140:
            seen[:] = now + 0.05, seen[1] + ran, seen[2] + waited
            computed[0] += others
            tracer.tick(now + 0.01, now + 0.05)
    monkeypatch.undo()
    assert [one for one, began in told if began < start + 4] == [kind]


def test_code_that_handles_a_large_value_is_told_as_that() -> None:
    time.sleep(0.3)  # another test may have had one
    told: list[str] = []
    tracer = Tracer(lambda rows: told.extend(row[0] for row in rows["holds"]))
    now = time.monotonic()
    for size in (1 << 20, 2 << 20):
        frame = pack_frame(1, bytes(size))
        reader = FrameReader()
        reader.feed(frame[:100])
        reader.feed(frame[100:])
        tracer.record_stall("other code", now, now + size / 1e8)
    tracer.tick(now, now)
    assert told == ["a large value", "other code"]


def test_packets_that_are_sent_again_are_told_as_the_network() -> None:
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    program = struct.pack("HL", 1, ctypes.addressof(drop_all))
    told: list[str] = []
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as one,
        server.accept()[0] as two,
    ):
        tracer = Tracer(lambda rows: told.extend(row[0] for row in rows["holds"]))
        one.send(b"arrives")
        two.recv(100)
        tracer.tick(now := time.monotonic(), now)
        assert told == []
        try:
            two.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
        except PermissionError:
            pytest.skip("this kernel requires CAP_NET_ADMIN for a filter on a TCP socket")
        one.send(b"lost")
        while not told:
            time.sleep(0.05)
            now += tracing.REPORT_SECONDS
            tracer.tick(now, now)
    assert told == ["the network"]


def test_fewer_rows_are_made_where_all_is_slow() -> None:
    slowest, made = SlowestRows(10), []
    for _ in range(5):
        made.append(0)
        for number in range(1000):
            seconds = number * 377 % 1000 / 50_000
            if seconds > slowest.threshold:
                slowest.add(seconds, (number,))
                made[-1] += 1
        assert len(slowest.take(10)) == 10
    assert made[-1] < made[0]


def test_after_slow_rows_those_that_matter_are_kept_at_once() -> None:
    slowest = SlowestRows(2)
    for _ in range(3):
        slowest.add(5.0, ())
    slowest.take(2)
    assert slowest.threshold < 0.04


async def test_an_operation_that_is_due_before_the_last_one_has_ended_is_sent_later() -> None:
    class Client:
        port, request_number, retried_at, retry_reason = 1, 2, 0.0, ""

        async def get(self, key: bytes) -> None:
            asked.append(time.monotonic())
            await asyncio.sleep(0.02)

        async def put(self, key: bytes, value: bytes) -> None:
            """No client here writes."""

    asked: list[float] = []
    mix = Mix(clients=1, reads=1, writes=0, value_size=1, keys=1, rate=1000, operations=3)
    load = Load(mix, lambda number: Client(), lambda error: None)
    load.slowest = SlowestRows(10)
    await load.run()
    rows = sorted(load.slowest.take(10))
    for at, (began, *_, sent, _) in list(zip(asked, rows, strict=True))[1:]:
        assert began < sent <= at
