"""What the dashboard's flamegraph draws of recorded programs."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from corpus.case import RECORDINGS
from kvtop.analysis.function_stacks import function_stacks
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.tree import ROOT
from kvtop.widgets.flamegraph.live import LiveFlamegraph
from kvtop.widgets.samples import shown_profile
from tests.corpus.test_one_number import dashboard
from tests.factories.stacks import nodes_of
from tests.widgets.render import widget_text

pytestmark = pytest.mark.live

PROGRAMS = pytest.mark.parametrize(
    "case", ["demo-hotspot", "ok-portal", "ok-django", "redis-server", "stress", "ok-tomcat"]
)


@PROGRAMS
async def test_a_function_has_its_total_share_of_perf_top(case: str, tmp_path: Path) -> None:
    async with dashboard(RECORDINGS / f"{case}.kvtop", tmp_path) as run:
        tree = run.app.screen.query_one(LiveFlamegraph).state.tree
        shares = Counter[Frame]()
        for node in nodes_of(tree):
            shares[tree.frame_at(node)] += tree.total[node]
        # A row of system code has only the samples that have no function of the program.
        profile = shown_profile(run.app.shown)
        own = {row.frame for row in function_stacks(profile.table).functions(profile.counts)}
        rows = run.session.cpu_functions(run.app.shown.scope).functions
        totals = {row.frame: row.total_share for row in rows if row.frame in own & shares.keys()}

    assert totals
    assert {frame: shares[frame] / tree.total[ROOT] for frame in totals} == pytest.approx(totals)


@PROGRAMS
async def test_no_function_is_beside_one_that_always_calls_it(case: str, tmp_path: Path) -> None:
    async with dashboard(RECORDINGS / f"{case}.kvtop", tmp_path) as run:
        state = run.app.screen.query_one(LiveFlamegraph).state
        table, tree = state.table, state.tree
        counts = shown_profile(run.app.shown).counts
        stacks = [table.frames(table.without_lines(stack)) for stack in counts]
        drawn = [box.node for row in state.layout.rows for box in row]

    functions = {tree.frame[node] for node in drawn}
    for node in drawn:
        callee = tree.frame[node]
        callers = [set(stack[: stack.index(callee)]) for stack in stacks if callee in stack]
        above = {tree.frame[each] for each in tree.path(node)}
        assert not callers or functions.intersection(*callers) <= above


@PROGRAMS
async def test_every_frame_has_a_name_that_can_be_read(case: str, tmp_path: Path) -> None:
    async with dashboard(RECORDINGS / f"{case}.kvtop", tmp_path) as run:
        lines = widget_text(run.app.screen.query_one(LiveFlamegraph)).splitlines()[1:-1]

    labels = [label.strip("│ ") for line in lines for label in line.split("▊")[:-1]]
    assert labels and all(labels)
    assert not [label for label in labels if "…" in label and len(label) < 6]
    assert not [label for label in labels if "unknown 0x" in label or label.startswith("near ")]


async def test_time_without_any_named_function_is_drawn(tmp_path: Path) -> None:
    async with dashboard(RECORDINGS / "ok-tomcat.kvtop", tmp_path) as run:
        assert "[JIT compiler]" in widget_text(run.app.screen.query_one(LiveFlamegraph))


@pytest.mark.parametrize("keys", ["", "f"])
async def test_each_leader_is_apart_from_followers_and_clients(keys: str, tmp_path: Path) -> None:
    async with dashboard(RECORDINGS / "demo-kill.kvtop", tmp_path) as run:
        run.app.shown.set_scope(run.app.shown.scope.longer())  # It reaches across the election.
        text = await run.press(*keys)

    row = next(line for line in text.splitlines() if "followers" in line and "▊" in line)
    *leaders, followers, clients = re.findall(r"leader node\d|followers|clients", row)
    assert (len(set(leaders)), followers, clients) == (2, "followers", "clients")


async def test_perf_top_leads_with_the_library_function_and_its_caller(tmp_path: Path) -> None:
    async with dashboard(RECORDINGS / "assets.kvtop", tmp_path) as run:
        table = run.session.cpu_functions(run.app.shown.scope)

    assert table.functions[0].symbol == "deflate"
    assert table.main_call(table.functions[0].frame) == "from ngx_output_chain"
