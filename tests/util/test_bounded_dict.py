"""The dictionary of limited size."""

from __future__ import annotations

from kvtop.util.bounded_dict import BoundedDict


def test_every_way_to_add_a_key_drops_the_oldest() -> None:
    entries = BoundedDict[str, int](2)

    entries.update(a=1, b=2, c=3)
    entries["d"] = 4
    entries.setdefault("e", 5)

    assert entries == {"d": 4, "e": 5}


def test_an_entry_that_is_used_outlasts_newer_ones() -> None:
    entries = BoundedDict[str, int](2)

    for key in "abac":
        entries.use(key, int)

    assert list(entries) == ["a", "c"]
