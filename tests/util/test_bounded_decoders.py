"""The decoders for untrusted bytes return what was encoded, and stop at their limits."""

from __future__ import annotations

import gzip
import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.util.bounded_decoders import (
    BYTES_EXEMPT_FROM_RATIO,
    MAX_LINE_BYTES,
    LimitError,
    LineSplitter,
    TruncatedGzip,
    gunzip,
    load_json,
    to_counter,
)


@given(st.lists(st.binary()), st.integers(1, 50))
def test_gunzip_returns_every_member_however_the_input_is_cut(
    members: list[bytes], read_size: int
) -> None:
    file = io.BytesIO(b"".join(map(gzip.compress, members)))

    chunks = list(gunzip(lambda _: file.read(read_size)))

    assert b"".join(chunk.data for chunk in chunks) == b"".join(members)
    assert sum(chunk.ends_member for chunk in chunks) == len(members)


def test_gunzip_allows_any_ratio_up_to_the_exempt_size() -> None:
    file = io.BytesIO(gzip.compress(bytes(BYTES_EXEMPT_FROM_RATIO)))

    assert sum(len(chunk.data) for chunk in gunzip(file.read)) == BYTES_EXEMPT_FROM_RATIO


def test_gunzip_limits_the_ratio_across_members() -> None:
    file = io.BytesIO(gzip.compress(bytes(BYTES_EXEMPT_FROM_RATIO // 4)) * 5)

    with pytest.raises(LimitError):
        list(gunzip(file.read))


def test_gunzip_reports_a_missing_end() -> None:
    with pytest.raises(TruncatedGzip):
        list(gunzip(io.BytesIO(gzip.compress(b"text")[:-1]).read))


def test_a_long_line_is_refused_even_if_its_end_comes_in_the_same_chunk() -> None:
    with pytest.raises(LimitError):
        list(LineSplitter().feed(bytes(MAX_LINE_BYTES + 1) + b"\n"))


@pytest.mark.parametrize("item", [0, [], {}, ""])
def test_json_with_too_many_values_is_refused(item: object) -> None:
    with pytest.raises(LimitError):
        load_json(json.dumps([item] * 101).encode(), max_values=100)


def test_deep_json_raises_value_error() -> None:
    with pytest.raises(ValueError):
        load_json(b"[" * 1_000_000)


@pytest.mark.parametrize("value", [None, [], "x", -1, 1 << 63, float("nan"), float("inf")])
def test_to_counter_refuses_everything_but_counts(value: object) -> None:
    with pytest.raises(ValueError):
        to_counter(value)


def test_gunzip_gives_no_credit_for_input_that_it_has_only_read_ahead() -> None:
    file = io.BytesIO(gzip.compress(bytes(BYTES_EXEMPT_FROM_RATIO)) * 8)
    size = 0

    with pytest.raises(LimitError):
        for chunk in gunzip(file.read, max_ratio=500):
            size += len(chunk.data)

    assert size == BYTES_EXEMPT_FROM_RATIO
