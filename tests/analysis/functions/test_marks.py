"""Which functions perf top marks as rising, or as running in one process."""

from __future__ import annotations

import pytest

from kvtop.analysis.functions.marks import main_processes, rising_functions
from kvtop.model.profile.model import Profile
from kvtop.model.profile.ring import Origin
from tests.diagnosis.stacks import app
from tests.factories.run import make_state

HOT, OTHER = app("hot").function, app("other").function


@pytest.mark.parametrize(
    ("before", "after", "samples", "is_rising"),
    [
        pytest.param(0.1, 0.3, 1000, True, id="tripled"),
        pytest.param(0.0, 0.1, 1000, True, id="new"),
        pytest.param(0.1, 0.3, 20, False, id="within chance"),
        pytest.param(0.3, 0.5, 1000, False, id="not doubled"),
        pytest.param(0.01, 0.04, 100_000, False, id="still small"),
    ],
)
def test_a_function_is_rising_if_its_share_has_doubled_beyond_chance(
    before, after, samples, is_rising
):
    period = 10_000_000
    buckets = [
        {HOT: round(share * samples) * period, OTHER: round((1 - share) * samples) * period}
        for share in (before, after)
    ]

    assert rising_functions([None, *buckets], period) == ({HOT} if is_rising else set())


@pytest.mark.parametrize(
    ("first", "second", "named"),
    [
        pytest.param((90, 100), (10, 100), {"hot": "a"}, id="nearly all in one"),
        pytest.param((70, 100), (30, 100), {}, id="in both"),
        pytest.param((9, 100), (0, 100), {}, id="too few samples"),
        pytest.param((90, 100), (0, 5), {}, id="one process does all the work"),
    ],
)
def test_a_process_is_named_only_if_that_tells_something(first, second, named):
    state = make_state(has_cluster=False)
    stacks = [state.table.stack_id([state.table.intern(frame)]) for frame in (HOT, OTHER)]
    threads = {
        Origin(label=label): dict(zip(stacks, counts, strict=True))
        for label, counts in (("a", first), ("b", second))
    }

    found = main_processes(state, Profile(state.table, counts_by_thread=threads))

    assert {function.symbol: label for function, label in found.items()} == named
