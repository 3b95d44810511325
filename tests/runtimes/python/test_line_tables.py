"""The decoders of CPython's line tables agree with CPython itself."""

from __future__ import annotations

import json
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.runtimes.python.line_tables import line_delta
from tests.runtimes.python.interpreters import version_of, with_every_python

PRINT_LINE_TABLES = """
import argparse, dis, json
def describe(code):
    table = code.co_linetable if hasattr(code, "co_linetable") else code.co_lnotab
    starts = dis.findlinestarts(code)
    return list(bytearray(table)), [(at, line - code.co_firstlineno) for at, line in starts if line]
methods = vars(argparse.ArgumentParser).values()
print(json.dumps([describe(method.__code__) for method in methods if hasattr(method, "__code__")]))
"""


@pytest.mark.live
@with_every_python
def test_lines_match_those_of_the_dis_module(python: str) -> None:
    functions = json.loads(subprocess.check_output([python, "-c", PRINT_LINE_TABLES]))
    version = version_of(python)

    decoded = [
        [[offset, line_delta(version, bytes(table), offset)] for offset, _ in line_starts]
        for table, line_starts in functions
    ]

    assert functions
    assert decoded == [line_starts for _, line_starts in functions]


@pytest.mark.parametrize("version", [(2, 7), (3, 6), (3, 10), (3, 11)])
@given(table=st.binary(), offset=st.integers(-2, 1 << 40))
def test_any_table_is_accepted(version: tuple[int, int], table: bytes, offset: int) -> None:
    assert isinstance(line_delta(version, table, offset), int)
