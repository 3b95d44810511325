"""Serialization of key-value pairs in snapshots."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.storage.pairs import decode_pairs, encode_pairs

pair_lists = st.lists(st.tuples(st.binary(max_size=3), st.binary(max_size=4)))


@given(pair_lists)
def test_pairs_survive_a_round_trip(pairs: list[tuple[bytes, bytes]]) -> None:
    assert list(decode_pairs(b"".join(encode_pairs(pairs)))) == pairs


@given(pair_lists, st.data())
def test_data_that_ends_inside_a_pair_is_rejected(
    pairs: list[tuple[bytes, bytes]], data: st.DataObject
) -> None:
    last_pair = b"".join(encode_pairs([(b"key", b"value")]))
    length = data.draw(st.integers(1, len(last_pair) - 1))

    with pytest.raises(ValueError, match="truncated"):
        list(decode_pairs(b"".join(encode_pairs(pairs)) + last_pair[:length]))
