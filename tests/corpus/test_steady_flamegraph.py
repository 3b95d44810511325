"""Under a constant load, the live flamegraph keeps its shape."""

from __future__ import annotations

import asyncio
from functools import cache
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

import pytest

from corpus.case import RECORDINGS
from kvtop.app.app import KvtopApp
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.tree import ROOT
from kvtop.session.replay import ReplaySession
from kvtop.widgets.flamegraph.live import LiveFlamegraph

pytestmark = [pytest.mark.live, pytest.mark.parametrize("size", [(120, 40), (200, 50)], ids=str)]

HEALTHY_DEMO = RECORDINGS / "demo.kvtop"
SETTLED_AFTER_SAMPLES = 200
Size = tuple[int, int]


class Picture(NamedTuple):
    """What the flamegraph showed in one second."""

    first_row: int
    roots: tuple[Frame, ...]
    """The frames of the first row below the root, from left to right."""
    hidden: frozenset[Frame]


def observe(graph: LiveFlamegraph) -> Picture:
    boxes = (box for box in graph.state.layout.boxes_in(1) if not box.merged)
    roots = tuple(graph.state.tree.frame_at(box.node) for box in boxes)
    return Picture(graph.first_row, roots, graph.hidden_outer_functions)


async def replay(path: Path, size: Size) -> list[Picture]:
    session = ReplaySession(Config(), Recording.open(path))
    await session.start()
    app, pictures = KvtopApp(session), list[Picture]()
    async with app.run_test(size=size) as pilot:
        while session.now < session.player.end:
            session.seek(session.now + 1)
            app.tick()
            await pilot.pause()
            graph = app.shown.dashboard.flamegraph
            if pictures or graph.state.tree.total[ROOT] >= SETTLED_AFTER_SAMPLES:
                pictures.append(observe(graph))
    assert len(pictures) >= 5
    return pictures


@cache
def pictures_at(size: Size) -> list[Picture]:
    return asyncio.run(replay(HEALTHY_DEMO, size))


def test_the_first_row_stays(size: Size) -> None:
    assert {picture.first_row for picture in pictures_at(size)} == {1}


def test_the_same_functions_stay_hidden(size: Size) -> None:
    [hidden] = {picture.hidden for picture in pictures_at(size)}

    assert hidden


def test_no_two_roots_change_places(size: Size) -> None:
    pairs = {pair for picture in pictures_at(size) for pair in combinations(picture.roots, 2)}

    assert pairs
    assert not {(left, right) for left, right in pairs if (right, left) in pairs}
