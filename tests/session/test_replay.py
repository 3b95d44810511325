"""A replay works without the program, its source files or perf."""

from __future__ import annotations

from math import inf
from pathlib import Path

import pytest

from kvtop.collectors.perf.annotate.perf_data import AnnotateError
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    ON_CPU,
    Role,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.state.source_text import SourceText
from kvtop.session.recorder import Recorder
from kvtop.session.replay import ReplaySession
from tests.factories.run import START, make_state, play
from tests.factories.session import config

SOURCE = (
    "import time\n\ndef price(rows):\n    total = 0\n    for row in rows:\n        total += row\n"
)


async def test_a_function_is_annotated_after_its_source_file_is_deleted(tmp_path: Path) -> None:
    shop = tmp_path / "shop.py"
    shop.write_text(SOURCE)
    state = make_state(has_cluster=False)
    recorder = Recorder(state, config())
    recorder.start(tmp_path / "run.kvtop")
    state.apply(TargetsChanged(START, (Target("shop", 7, Role.OTHER),)))
    state.sources.add_file(str(shop), SourceText(SOURCE))
    price = Frame("price", "shop.py", FrameKind.MANAGED, str(shop))
    for line, count in ((5, 3), (6, 7)):
        frame = Frame("price", "shop.py", FrameKind.MANAGED, str(shop), line)
        stack = state.table.stack_id([state.table.intern(frame)])
        sample = StackSample(START + line, 7, 7, "python3", ON_CPU, 1, stack)
        state.apply(RuntimeSampleBatch((sample,) * count))
        perf = state.table.stack_id([state.table.frame_id("_PyEval", "/usr/bin/python3")])
        batch = (sample._replace(event="cpu-clock", stack=perf),) * count
        state.apply(SampleBatch(batch))
    await recorder.stop()
    shop.unlink()

    session = ReplaySession(config(), Recording.open(tmp_path / "run.kvtop"), inf)
    await session.start()
    listing = await session.collectors.annotate(price, START, START + 9, "shop")
    (file,) = listing.files
    assert (file.first, file.lines[2], len(file.lines)) == (3, "def price(rows):", 6)
    assert (file.samples, listing.total) == ({5: 3, 6: 7}, 10)
    with pytest.raises(AnnotateError, match="recorded"):
        await session.collectors.annotate(Frame("f", "x", FrameKind.NATIVE), START, START + 9, None)


async def test_a_finding_opens_the_flamegraph_if_its_view_was_not_recorded(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    recorder = Recorder(state, config())
    recorder.start(tmp_path / "run.kvtop")
    for event in play(state, START, START + 5):
        state.apply(event)
    await recorder.stop()
    session = ReplaySession(config(), Recording.open(tmp_path / "run.kvtop"), inf)
    await session.start()
    # No system calls were recorded: their table would be empty.
    assert session.available_view("off_cpu") == "off_cpu"
    assert session.available_view("syscalls") == "flamegraph"
    assert session.available_view("time_map") == "time_map"
