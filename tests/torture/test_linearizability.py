"""Tests of the linearizability checker itself."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations, permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.torture.linearizability import (
    Operation,
    OpKind,
    Undecided,
    Verdict,
    check,
    is_linearizable,
    step,
)

NEVER = math.inf


def get(called: float, returned: float, result: str | None, key: str = "k") -> Operation:
    return Operation(0, key, OpKind.GET, called, returned, result=result)


def put(called: float, returned: float, value: str, key: str = "k") -> Operation:
    return Operation(0, key, OpKind.PUT, called, returned, value)


def append(called: float, returned: float, value: str) -> Operation:
    return Operation(0, "k", OpKind.APPEND, called, returned, value)


def delete(called: float, returned: float) -> Operation:
    return Operation(0, "k", OpKind.DELETE, called, returned)


def cas(
    called: float, returned: float, expected: str | None, value: str, swapped: bool | None
) -> Operation:
    return Operation(0, "k", OpKind.CAS, called, returned, value, expected, swapped)


# These cover the semantics of each operation. The brute-force test covers concurrency.
LINEARIZABLE = {
    "reads": [get(0, 1, None), put(2, 3, "a"), get(4, 5, "a")],
    "appends": [append(0, 1, "a"), append(2, 3, "b"), get(4, 5, "ab")],
    "delete": [put(0, 1, "a"), delete(2, 3), get(4, 5, None)],
    "swaps": [cas(0, 1, None, "a", True), cas(2, 3, "a", "b", True), get(4, 5, "b")],
    "failed swap": [put(0, 1, "a"), cas(2, 3, "x", "b", False), get(4, 5, "a")],
    "pending write observed only by a failed swap": [
        put(0, 1, "a"),
        put(2, NEVER, "b"),
        cas(3, 4, "a", "c", False),
    ],
}
NOT_LINEARIZABLE = {
    "stale read": [put(0, 1, "a"), put(2, 3, "b"), get(4, 5, "a")],
    "append applied twice": [append(0, 1, "a"), get(2, 3, "aa")],
    "delete undone": [put(0, 1, "a"), delete(2, 3), get(4, 5, "a")],
    "both swaps succeed": [put(0, 1, "a"), cas(2, 9, "a", "b", True), cas(2, 9, "a", "c", True)],
    "swap fails although the value matches": [put(0, 1, "a"), cas(2, 3, "a", "b", False)],
}


@pytest.mark.parametrize("name", LINEARIZABLE)
def test_linearizable_history_is_accepted(name: str) -> None:
    assert is_linearizable(LINEARIZABLE[name])


@pytest.mark.parametrize("name", NOT_LINEARIZABLE)
def test_impossible_history_is_rejected(name: str) -> None:
    assert not is_linearizable(NOT_LINEARIZABLE[name])


def test_keys_are_checked_separately() -> None:
    history = [
        put(0, 1, "a", key="x"),
        get(2, 3, "a", key="x"),
        put(0, 1, "a", key="y"),
        get(2, 3, None, key="y"),
    ]
    assert check(history) == Verdict(violated=("y",))


def test_search_that_exceeds_its_limit_is_undecided() -> None:
    writes = [cas(0, NEVER, str(number), str(number + 1), None) for number in range(30)]
    history = [*writes, *(put(0, NEVER, str(number)) for number in range(30)), get(1, 2, "no")]
    history += [get(1, 2, str(number)) for number in range(0, 30, 3)]
    with pytest.raises(Undecided):
        is_linearizable(history, max_steps=1_000)
    assert check(history, max_steps=1_000) == Verdict(violated=(), undecided=("k",))


def test_long_sequential_history_is_decided() -> None:
    history: list[Operation] = []
    for number in range(2_000):
        history += [
            put(4 * number, 4 * number + 1, str(number)),
            get(4 * number + 2, 4 * number + 3, str(number)),
        ]
    assert is_linearizable(history)
    assert not is_linearizable([*history, get(9_000, 9_001, "7")])


def respects_real_time(order: Sequence[Operation]) -> bool:
    return all(later.returned >= earlier.called for earlier, later in combinations(order, 2))


def explains_results(order: Sequence[Operation]) -> bool:
    state: str | None = None
    for op in order:
        is_possible, state = step(state, op)
        if not is_possible:
            return False
    return True


def is_linearizable_by_brute_force(history: list[Operation]) -> bool:
    """Try every order of the completed operations with every subset of the pending ones."""
    completed = [op for op in history if not op.is_pending]
    pending = [op for op in history if op.is_pending]
    return any(
        respects_real_time(order) and explains_results(order)
        for count in range(len(pending) + 1)
        for applied in combinations(pending, count)
        for order in permutations([*completed, *applied])
    )


values = st.sampled_from(["a", "b"])
times = st.tuples(st.integers(0, 8), st.one_of(st.integers(0, 8), st.just(None)))


@st.composite
def operations(draw: st.DrawFn) -> Operation:
    called, duration = draw(times)
    returned = NEVER if duration is None else called + duration + 0.5
    kind = draw(st.sampled_from(OpKind))
    if kind is OpKind.GET:
        return get(called, returned, draw(st.sampled_from([None, "a", "b", "ab"])))
    if kind is OpKind.CAS:
        swapped = draw(st.booleans()) if duration is not None else None
        return cas(called, returned, draw(st.sampled_from([None, "a"])), draw(values), swapped)
    return Operation(0, "k", kind, called, returned, draw(values))


@given(st.lists(operations(), max_size=5))
def test_checker_agrees_with_brute_force(history: list[Operation]) -> None:
    assert is_linearizable(history) == is_linearizable_by_brute_force(history)
