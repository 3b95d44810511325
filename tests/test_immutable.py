"""`immutable` against what it stands in for: ``dataclass(frozen=True, slots=True)``."""

from __future__ import annotations

import pickle
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import pytest

from kvtop.util.immutable import immutable


@immutable
class Saved:
    x: int
    label: str = "here"


@pytest.mark.parametrize("make", [dataclass(frozen=True, slots=True), immutable])
def test_values_compare_print_and_change_as_those_of_a_dataclass(make: Any) -> None:
    @make
    class Point:
        x: int
        label: str = "here"
        note: str = field(default="", compare=False, repr=False)

    @make
    class Empty:
        pass

    @make
    class Cased:
        text: str

        def __eq__(self, other: object) -> bool:
            return self.text.lower() == str(getattr(other, "text", "")).lower()

        def __hash__(self) -> int:
            return hash(self.text.lower())

    one = Point(1)
    assert one == Point(1, "here", note="not compared") != replace(one, x=2)
    assert len({one, replace(one, note="other"), replace(one, label="there")}) == 2
    assert repr(one).endswith("Point(x=1, label='here')")
    assert asdict(one) == {"x": 1, "label": "here", "note": ""}
    assert Empty() == Empty() != one and hash(Empty()) == hash(Empty())
    assert Cased("A") == Cased("a") and hash(Cased("A")) == hash(Cased("a"))
    assert not hasattr(one, "__dict__")
    match one:
        case Point(x, label):
            assert (x, label) == (1, "here")


def test_values_can_be_pickled() -> None:
    assert pickle.loads(pickle.dumps(Saved(1))) == Saved(1)
