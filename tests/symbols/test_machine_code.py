"""Tests following x86-64 code to its return."""

from __future__ import annotations

import platform

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.symbols.machine_code import Read, function_size, rule_from_code

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(platform.machine() != "x86_64", reason="needs x86-64"),
]
START = 4096


def reader(code: bytes) -> Read:
    return lambda address, size: code[address - START :][:size] if address >= START else b""


@pytest.mark.parametrize(
    ("code", "frame_bytes"),
    [
        pytest.param("4883c418 5b 415c c3", 48, id="epilogue"),
        pytest.param("53 4883ec10 4883c410 5b c3", 8, id="whole function"),
        pytest.param("b8c3c3c3c3 5b c3", 16, id="operand that looks like a return"),
        pytest.param("eb01 c3 5b c3", 16, id="jump"),
        pytest.param("5b ffe0", 16, id="tail call"),
        pytest.param("ffe0 c3", None, id="jump table"),
        pytest.param("e800100000 53 e800100000 5b c3", None, id="call that never returns"),
        pytest.param("ebfe", None, id="endless loop"),
    ],
)
def test_the_size_of_a_frame_follows_from_its_code(code: str, frame_bytes: int | None) -> None:
    rule = rule_from_code(reader(bytes.fromhex(code)), START, follows_call=False)
    assert (rule and rule.cfa_offset) == frame_bytes


def test_a_function_ends_with_the_last_return_that_it_reaches() -> None:
    assert function_size(reader(bytes.fromhex("7401 c3 c3 53 c3")), START) == 4


@given(st.binary(max_size=200))
def test_no_bytes_put_the_return_address_below_the_stack(code: bytes) -> None:
    rule = rule_from_code(reader(code), START, follows_call=False)
    assert rule is None or rule.cfa_offset >= 8
