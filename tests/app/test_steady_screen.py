"""Under a constant load, only the numbers on the dashboard change."""

from __future__ import annotations

import asyncio
import re
from functools import cache
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

import pytest

from kvtop.app.app import KvtopApp
from kvtop.app.screens.dashboard import DashboardScreen
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.frames import Frame
from kvtop.session.replay import ReplaySession
from kvtop.widgets.flamegraph.widget import Flamegraph
from kvtop.widgets.perf_top import Mode
from tests.widgets.render import screen_text, widget_text

pytestmark = pytest.mark.live

RECORDING = Path(__file__).parents[1] / "fixtures" / "demo-minute.kvtop"
"""A minute of the healthy demo, recorded like the corpus case ``demo`` with ``seconds = 60``."""
SETTLED_AFTER_SECONDS = 10
Size = tuple[int, int]
ALL_SIZES = pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 50)], ids=str)
SIZES_WITH_FLAMEGRAPH = pytest.mark.parametrize("size", [(120, 40), (200, 50)], ids=str)


class Moment(NamedTuple):
    """What the dashboard showed in one second."""

    regions: object
    column_titles: tuple[str, str]
    counter_names: tuple[str, ...]
    axis_labels: tuple[str, ...]
    tab: Mode
    first_row: int
    """The depth of the flamegraph's first row."""
    roots: tuple[Frame, ...]
    """The outermost frames of the flamegraph, from left to right."""
    hidden_functions: frozenset[Frame]


def observe(app: KvtopApp, dashboard: DashboardScreen) -> Moment:
    top, nodes = (
        widget_text(pane).splitlines() for pane in (dashboard.perf_top, dashboard.targets)
    )
    graph, below_header = dashboard.flamegraph, screen_text(app).partition("\n")[2]
    roots = (box for box in graph.state.layout.boxes_in(1) if not box.merged)
    return Moment(
        regions=tuple(pane.region for pane in dashboard.query(".placed") if pane.display),
        column_titles=(top[1], nodes[1]),
        counter_names=tuple(row.name for row in dashboard.perf_stat.shown),
        axis_labels=tuple(re.findall(r" (?:-|last )([\d.]+ (?:s|min)) ", below_header)),
        tab=dashboard.perf_top.mode,
        first_row=graph.first_row,
        roots=tuple(graph.state.tree.frame_at(box.node) for box in roots),
        hidden_functions=graph.hidden_outer_functions,
    )


async def replay(size: Size) -> list[Moment]:
    session = ReplaySession(Config(), Recording.open(RECORDING))
    await session.start()
    app, moments = KvtopApp(session), []
    async with app.run_test(size=size) as pilot:
        while session.now < session.player.end:
            session.seek(session.now + 1)
            app.tick()
            await pilot.pause()
            moments.append(observe(app, app.shown.dashboard))
    assert len(moments) >= 60
    return moments[SETTLED_AFTER_SECONDS:60]


@cache
def moments_at(size: Size) -> list[Moment]:
    return asyncio.run(replay(size))


@pytest.mark.slow
@ALL_SIZES
def test_the_panes_stay_in_place(size: Size) -> None:
    assert len({moment.regions for moment in moments_at(size)}) == 1


@ALL_SIZES
def test_no_column_comes_goes_or_moves(size: Size) -> None:
    assert len({moment.column_titles for moment in moments_at(size)}) == 1


@ALL_SIZES
def test_perf_stat_keeps_its_rows(size: Size) -> None:
    *earlier, last = (moment.counter_names for moment in moments_at(size))

    assert set(earlier) <= {last, last[:-1]}
    assert last[-1] == "disk read"  # The first read of the recording adds this row.


@ALL_SIZES
def test_the_time_axis_keeps_its_length(size: Size) -> None:
    assert {label for moment in moments_at(size) for label in moment.axis_labels} == {"30 s"}


@ALL_SIZES
def test_perf_top_stays_with_the_functions(size: Size) -> None:
    assert {moment.tab for moment in moments_at(size)} == {Mode.FUNCTIONS}


@SIZES_WITH_FLAMEGRAPH
def test_the_flamegraph_keeps_its_first_row(size: Size) -> None:
    assert {moment.first_row for moment in moments_at(size)} == {1}


@SIZES_WITH_FLAMEGRAPH
def test_the_flamegraph_hides_the_same_functions(size: Size) -> None:
    [hidden] = {moment.hidden_functions for moment in moments_at(size)}

    assert hidden


@SIZES_WITH_FLAMEGRAPH
def test_no_two_roots_of_the_flamegraph_change_places(size: Size) -> None:
    pairs = {pair for moment in moments_at(size) for pair in combinations(moment.roots, 2)}

    assert pairs
    assert not {(left, right) for left, right in pairs if (right, left) in pairs}


class Graph(NamedTuple):
    """What a flamegraph showed after 20 s."""

    names: int
    """The number of boxes with a name."""
    pairs: set[tuple[Frame, Frame]]
    """The (left, right) pairs of the outermost functions of the leader."""


def read_graph(graph: Flamegraph) -> Graph:
    tree, layout = graph.state.tree, graph.state.layout
    leader, *_ = layout.boxes_in(1)
    outermost = (box for box in layout.boxes_in(2) if box.x1 <= leader.x1 and not box.merged)
    rows = widget_text(graph).splitlines()[1 : 1 + graph.visible_rows]
    below_roles = "\n".join(rows[2 - graph.first_row :])
    names = len(re.findall(r"[A-Za-z][\w.…]{2,}", below_roles))
    return Graph(names, set(combinations((tree.frame_at(box.node) for box in outermost), 2)))


async def pane_and_snapshot(size: Size) -> tuple[Graph | None, Graph]:
    session = ReplaySession(Config(), Recording.open(RECORDING))
    await session.start()
    session.seek(session.now + 20)
    app = KvtopApp(session)
    async with app.run_test(size=size) as pilot:
        app.tick()
        await pilot.pause()
        graph = app.shown.dashboard.flamegraph
        pane = read_graph(graph) if graph.display else None
        await pilot.press("f")
        await pilot.pause()
        return pane, read_graph(app.screen.flamegraph)


async def test_the_snapshot_keeps_the_order_of_the_pane() -> None:
    pane, snapshot = await pane_and_snapshot((120, 40))

    assert pane.pairs & snapshot.pairs
    assert not {(left, right) for left, right in pane.pairs if (right, left) in snapshot.pairs}


async def test_the_flamegraphs_of_the_demo_have_enough_names() -> None:
    pane, _ = await pane_and_snapshot((120, 40))
    _, small_snapshot = await pane_and_snapshot((80, 24))

    assert pane.names >= 30 and small_snapshot.names >= 35
