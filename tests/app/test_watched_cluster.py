"""The dashboard of a cluster that kvtop only watches."""

from __future__ import annotations

import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvtop.model.events import CollectorStatus, Health
from kvtop.widgets.cluster.charts import ReadLatencyChart
from tests.app.run import Run
from tests.factories.store_metrics import report_logins, slow_cluster
from tests.factories.watched_cluster import Watched

SIZES = [(80, 24), (120, 40)]


def run_of(directory: Path, cluster: Watched, is_profiled: bool = True) -> Run:
    report_logins(cluster)
    if not is_profiled:
        hint = "Start kvtop with sudo."
        cluster.state.apply(CollectorStatus(cluster.now, "perf_record", Health.UNAVAILABLE, hint))
    return Run(directory, "--attach", "1", state=cluster.state)


@pytest.mark.parametrize("size", SIZES, ids=str)
async def test_without_a_profile_the_metrics_take_the_place_of_perf(
    tmp_path: Path, size: tuple[int, int]
) -> None:
    run = run_of(tmp_path, Watched(), is_profiled=False)
    async with run.app.run_test(size=size) as run.pilot:
        text = await run.press("7")  # There is no such pane.
    assert re.search(r"0 → 17/s +n1 +calls_total Login", text)
    assert re.search(r"30 +Put.*\n.*21 +Login", text)
    assert "perf top" not in text and "Flamegraph" not in text


@pytest.mark.parametrize("size", SIZES, ids=str)
async def test_the_hint_about_sudo_displaces_neither_the_advice_nor_what_differs(
    tmp_path: Path, size: tuple[int, int]
) -> None:
    run = run_of(tmp_path, slow_cluster(), is_profiled=False)
    async with run.app.run_test(size=size) as run.pilot:
        diagnosis, _, below = (await run.text()).partition("1 Raft")
    assert "Try: " in diagnosis
    # The small screen has two lines for the diagnosis.
    assert "calls_total Login" in (below if size == SIZES[0] else diagnosis)
    assert "sudo" not in diagnosis and "sudo" in below


async def test_enter_on_a_node_has_its_metrics_compared_and_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, keep_fresh = run_of(tmp_path, Watched()), Mock()
    monkeypatch.setattr(run.session, "keep_metrics_fresh", keep_fresh)
    async with run.app.run_test(size=SIZES[0]) as run.pilot:
        assert "enter what differs" in await run.press("tab")
        assert not keep_fresh.called
        text = await run.press("enter")
    assert keep_fresh.called
    assert "What differs on n1" in text and '"The calls that have started."' in text


async def test_a_second_enter_limits_the_views_to_a_profiled_node(tmp_path: Path) -> None:
    run = run_of(tmp_path, Watched())
    async with run.app.run_test(size=SIZES[0]) as run.pilot:
        await run.press("tab", "up", "enter")
        assert "enter show all" in await run.press("enter")
        assert run.app.shown.label == "n0"


async def test_a_node_has_its_failed_requests_and_its_quota(tmp_path: Path) -> None:
    cluster = Watched()
    for second in range(10):
        sizes = {"db_size": 340_000_000, "db_limit": 2 << 30}
        cluster.nodes["n2"].status = sizes | {"failed_requests": 7 * second}
        cluster.run(1)
    run = run_of(tmp_path, cluster)
    async with run.app.run_test(size=SIZES[1]) as run.pilot:
        text = await run.text()
    assert "fail/s" in text and re.search(r"n2 .* 40 +7 .* 340 MB/2.1 GB", text)


@pytest.mark.parametrize("is_slow", [False, True])
async def test_a_slow_test_read_has_the_color_of_a_warning(tmp_path: Path, is_slow: bool) -> None:
    run = run_of(tmp_path, slow_cluster() if is_slow else Watched())
    async with run.app.run_test(size=SIZES[1]) as run.pilot:
        await run.text()
        (label,) = run.app.screen.query_one(ReadLatencyChart).value_labels()
    assert any("warn" in style for _, style in label.spans) is is_slow
