"""Figures of the counters pane: rates, ratios, and what is not known."""

from __future__ import annotations

import pytest

from kvtop.events import CounterReading, Role, Target, TargetsChanged
from kvtop.state.run_state import Store
from kvtop.widgets.overview.counters import ALL_TARGETS, event_lines
from tests.made_up.run import START, make_store


def counted(
    store: Store, second: int, label: str, event: str, value: float | None, running: float = 1.0
) -> None:
    store.apply(CounterReading(START + second, 1.0, label, event, value, "", running=running))


def texts(store: Store, *labels: str) -> dict[str, dict[str, str]]:
    return {line.event: dict(line.texts()) for line in event_lines(store, labels)}


def test_miss_rates_and_top_down() -> None:
    """Constructed: no machine here counts these."""
    store = make_store(has_cluster=False)
    counts = {
        "cache-references": 400,
        "cache-misses": 100,
        "slots": 1000,
        "topdown-retiring": 300,
        "topdown-be-bound": 450,
    }
    for event, value in counts.items():
        counted(store, 1, "a", event, value)
    found = texts(store, "a")
    assert [found[one]["a"] for one in ("cache-miss rate", "retiring", "backend bound")] == [
        "25.0%",
        "30.0%",
        "45.0%",
    ]
    assert "branch-miss rate" not in found
    assert list(found).index("cache-miss rate") == list(found).index("cache-misses") + 1


def test_clocks_are_a_part_of_a_core_and_what_perf_scaled_is_marked() -> None:
    store = make_store(has_cluster=False)
    counted(store, 1, "a", "task-clock", 500)
    counted(store, 1, "b", "task-clock", 250, running=0.5)
    assert texts(store, "a", "b")["task-clock"] == {
        ALL_TARGETS: "75.0%",
        "a": "50.0%",
        "b": "~25.0%",
    }


def test_what_has_no_new_reading_is_not_shown_and_not_added() -> None:
    store = make_store(False)
    counted(store, 1, "node0", "page-faults", 1430)
    counted(store, 9, "node1", "page-faults", 7)
    assert texts(store, "node0", "node1")["page-faults"] == {
        ALL_TARGETS: "7",
        "node0": "–",
        "node1": "7",
    }


@pytest.mark.parametrize("is_down", [False, True])
def test_a_cluster_that_is_down_counts_nothing(is_down: bool) -> None:
    store = make_store(True)
    store.apply(TargetsChanged(START, (Target("node0", 1, Role.LEADER),)))
    counted(store, 1, "node0", "page-faults", 143)
    if is_down:
        store.apply(TargetsChanged(START + 1, ()))
    text = "–" if is_down else "143"
    assert texts(store, "node0")["page-faults"] == {ALL_TARGETS: text, "node0": text}
