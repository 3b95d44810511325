"""The skip list, checked against a dict."""

from __future__ import annotations

import gc
import random

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from kvtop.workload.storage.skiplist import MAX_RUN_LENGTH, SkipList

# Few distinct keys, so that operations often hit the same one.
keys = st.lists(st.sampled_from(b"\0abc"), max_size=3).map(bytes)
values = st.binary(max_size=2)


class SkipListAgainstDict(RuleBasedStateMachine):
    """Applies the same operations to both. Tiny runs make nodes split and vanish all the time."""

    @initialize(pairs=st.dictionaries(keys, values), max_run_length=st.integers(1, 4))
    def build(self, pairs: dict[bytes, bytes], max_run_length: int) -> None:
        """Start both from the same pairs."""
        self.skip_list = SkipList(pairs.items(), max_run_length)
        self.model = dict(pairs)

    @rule(key=keys, value=values)
    def set(self, key: bytes, value: bytes) -> None:
        """Insert or overwrite a key."""
        self.skip_list.set(key, value)
        self.model[key] = value

    @rule(key=keys)
    def delete(self, key: bytes) -> None:
        """Delete a key, which may be absent."""
        assert self.skip_list.delete(key) is (key in self.model)
        self.model.pop(key, None)

    @rule(key=keys)
    def get(self, key: bytes) -> None:
        """Look up a key, which may be absent."""
        assert self.skip_list.get(key) == self.model.get(key)
        assert (key in self.skip_list) is (key in self.model)

    @rule(start=keys, end=keys)
    def scan(self, start: bytes, end: bytes) -> None:
        """Scan a range, which may be empty or reversed."""
        expected = sorted(pair for pair in self.model.items() if start <= pair[0] < end)
        assert list(self.skip_list.scan(start, end)) == expected

    @invariant()
    def contents_match(self) -> None:
        """Check that both hold the same pairs, and that the skip list is sorted."""
        assert list(self.skip_list.scan()) == sorted(self.model.items())
        assert self.skip_list.to_dict() == self.model
        assert len(self.skip_list) == len(self.model)
        assert self.skip_list.first_key() == min(self.model, default=None)


TestSkipListBehavesLikeASortedDict = SkipListAgainstDict.TestCase


def test_order_survives_random_inserts_and_deletes_across_many_full_size_runs() -> None:
    rng = random.Random(1)
    all_keys = [b"%08d" % number for number in range(40 * MAX_RUN_LENGTH)]
    rng.shuffle(all_keys)
    kept, deleted = all_keys[:50], all_keys[50:]
    skip_list = SkipList()

    for key in all_keys:
        skip_list.set(key, key)
    for key in deleted:
        skip_list.delete(key)

    assert [key for key, _ in skip_list.scan()] == sorted(kept)


def test_a_search_compares_a_logarithmic_number_of_keys() -> None:
    class CountingKey(bytes):
        comparisons = 0

        def __ge__(self, other: bytes) -> bool:
            CountingKey.comparisons += 1
            return bytes.__ge__(self, other)

    nodes = 20_000
    skip_list = SkipList(((b"%08d" % number, b"") for number in range(nodes)), max_run_length=1)

    skip_list.set(CountingKey(b"last"), b"")

    assert 0 < CountingKey.comparisons < nodes / 100


def test_the_garbage_collector_tracks_far_fewer_objects_than_keys() -> None:
    key_count = 20_000
    skip_list = SkipList()
    gc.collect()
    before = len(gc.get_objects())

    for number in range(key_count):
        skip_list.set(b"%d" % number, b"")

    assert len(gc.get_objects()) - before < key_count / 50
