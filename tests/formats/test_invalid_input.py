"""Each reader rejects input that is not in its format with its documented exception."""

from __future__ import annotations

import gzip
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.detect import UnknownFormatError, detect
from kvtop.formats.pprof import InvalidPprofError, read_pprof, write_pprof
from kvtop.formats.speedscope import read_speedscope
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from tests.profiles import profile_from

SPEEDSCOPE = '{"shared":{"frames":%s},"profiles":[%s]}'


@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_detected_or_rejected_with_a_message(head: bytes) -> None:
    try:
        detect(head)
    except UnknownFormatError as error:
        assert str(error)
        assert str(error).isprintable()


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        pytest.param("[" * 100_000, id="deeply nested"),
        pytest.param(SPEEDSCOPE % ("[3]", ""), id="frame is not an object"),
        pytest.param(
            SPEEDSCOPE % ("[]", '{"type":"sampled","samples":[[1]],"weights":[1]}'),
            id="unknown frame",
        ),
        pytest.param(
            SPEEDSCOPE % ("[]", '{"type":"sampled","samples":[[]],"weights":[]}'),
            id="missing weight",
        ),
    ],
)
def test_invalid_speedscope_file_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="speedscope"):
        read_speedscope(text, StackTable())


@pytest.mark.parametrize("prefix", [b"", b"\x1f\x8b"], ids=["plain", "gzip magic"])
@given(data=st.binary(max_size=60))
def test_arbitrary_bytes_raise_only_invalid_pprof_error(prefix: bytes, data: bytes) -> None:
    with suppress(InvalidPprofError):
        read_pprof(prefix + data, StackTable())


@given(st.data())
def test_corrupted_pprof_raises_only_invalid_pprof_error(data: st.DataObject) -> None:
    table = StackTable()
    stack = table.stack_id([table.frame_id(name, "/bin/x") for name in ("a", "b")])
    profile = bytearray(
        gzip.decompress(write_pprof(profile_from({"": {stack: 3}}, table, ProfileMeta(""))))
    )
    profile[data.draw(st.integers(0, len(profile) - 1))] = data.draw(st.integers(0, 255))

    with suppress(InvalidPprofError):
        read_pprof(bytes(profile), StackTable())
