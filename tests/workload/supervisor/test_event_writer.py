"""The supervisor's pipes: writing to slow or dead readers, and reading overlong lines."""

from __future__ import annotations

import os
import threading

from kvtop.workload.supervisor.children import LineReader
from kvtop.workload.supervisor.event_writer import MAX_BUFFERED_BYTES, EventWriter

LINE = b"x" * 999 + b"\n"


def test_whole_lines_are_dropped_instead_of_blocking_on_a_stalled_reader() -> None:
    source, sink = os.pipe()
    writer = EventWriter(sink)
    for _ in range(2 * MAX_BUFFERED_BYTES // len(LINE)):
        writer.write(LINE)
    assert writer.dropped > 0
    received = bytearray()

    def read() -> None:
        while data := os.read(source, 1 << 16):
            received.extend(data)

    reader = threading.Thread(target=read)
    reader.start()
    writer.finish(10)
    os.close(sink)
    reader.join()
    os.close(source)
    assert len(received) > MAX_BUFFERED_BYTES - 2 * len(LINE)
    assert set(bytes(received).split(b"\n")[:-1]) == {LINE[:-1]}


def test_a_closed_pipe_is_not_an_error() -> None:
    source, sink = os.pipe()
    writer = EventWriter(sink)
    os.close(source)
    writer.write(LINE)
    assert writer.flush()
    writer.finish(0)
    os.close(sink)


def test_an_overlong_line_is_dropped_completely() -> None:
    source, sink = os.pipe()
    lines: list[bytes] = []
    reader = LineReader(source, lines.append)
    for data in [b"x" * 40_000] * 30 + [b"end\nnext\n"]:
        os.write(sink, data)
        reader.read()
    os.close(source)
    os.close(sink)
    assert lines == [b"next"]


def test_a_last_line_needs_no_line_break() -> None:
    source, sink = os.pipe()
    lines: list[bytes] = []
    os.write(sink, b"applied\nFATAL")
    os.close(sink)
    LineReader(source, lines.append).drain()
    os.close(source)
    assert lines == [b"applied", b"FATAL"]
