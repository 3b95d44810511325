"""Tests the thread that reads perf's output."""

from __future__ import annotations

import os
from contextlib import closing

import pytest

from kvtop.collectors.perf.drain import Drain
from kvtop.collectors.perf.pipe import FINISHED_ROUND, HEAD, PIPE_HEADER, PipeFormatError

pytestmark = pytest.mark.live

ROUND = HEAD.pack(FINISHED_ROUND, 0, HEAD.size)


async def test_more_than_a_pipe_holds_is_read_while_the_loop_is_busy() -> None:
    source, sink = os.pipe()
    rounds, records = 50_000, []
    with closing(Drain(source, pause=0)) as drain:
        os.close(source)
        with os.fdopen(sink, "wb") as pipe:  # This blocks the loop until all has been read.
            pipe.write(PIPE_HEADER + ROUND * rounds)
        while (read := await drain.get(None)) is not None:
            records += read

    assert len(records) == rounds


async def test_an_error_of_the_thread_reaches_the_reader() -> None:
    source, sink = os.pipe()
    os.write(sink, b"This is not the output of perf.")
    with closing(Drain(source, pause=0)) as drain, pytest.raises(PipeFormatError):
        await drain.get(None)
    os.close(source)
    os.close(sink)
