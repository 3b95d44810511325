"""A database at its quota, in a store that reports neither an alarm nor refused writes."""

from __future__ import annotations

import pytest

from tests.factories.watched_cluster import Watched


def headline_at(percent: int, figures: dict[str, int | None]) -> str:
    cluster = Watched()
    for node in cluster.nodes.values():
        node.status = {"db_size": percent * 20_000, "db_limit": 2_000_000, "refused_writes": None}
        node.status |= figures
    return cluster.headline_after()


@pytest.mark.parametrize("figures", [{"writes": 900}, {"writes": None, "commit": 5000}])
def test_stopped_writes_near_the_quota_are_reported(figures: dict[str, int | None]) -> None:
    headline = headline_at(95, figures)

    assert headline.startswith("The database of n0 is at 95% of its quota")
    assert headline.endswith("nothing is being written")


@pytest.mark.parametrize("figures", [{"writes": None}, {"writes": None, "commit": None}])
def test_a_reached_quota_claims_nothing_about_unknown_writes(
    figures: dict[str, int | None],
) -> None:
    headline = headline_at(100, figures)

    assert "100% of its quota" in headline and "written" not in headline


@pytest.mark.parametrize(
    ("percent", "figures"),
    [
        pytest.param(100, {}, id="writes succeed"),
        pytest.param(98, {"writes": None}, id="commits go on"),
        pytest.param(89, {"writes": 900}, id="idle with room"),
        pytest.param(95, {"writes": 900, "refused_writes": 0}, id="idle without refusals"),
    ],
)
def test_a_database_that_takes_writes_is_healthy(
    percent: int, figures: dict[str, int | None]
) -> None:
    assert headline_at(percent, figures).startswith("Healthy")
