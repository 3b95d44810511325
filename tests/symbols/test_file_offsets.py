"""Translating an address in a process into an offset in the mapped file."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

import pytest

from kvtop.symbols.objects import offset_in_file

pytestmark = pytest.mark.live

UNUSED_PID = 1 << 30


class Mapping(NamedTuple):
    start: int
    offset: int
    path: str


@pytest.fixture
def code() -> Mapping:
    """Return the first executable file mapping of this process."""
    rows = (line.split(maxsplit=5) for line in Path("/proc/self/maps").read_text().splitlines())
    addresses, _, offset, _, _, path = next(
        row for row in rows if row[1] == "r-xp" and row[-1].startswith("/")
    )
    return Mapping(int(addresses.partition("-")[0], 16), int(offset, 16), path)


def test_mapped_address_is_translated(code: Mapping) -> None:
    assert offset_in_file(os.getpid(), code.path, code.start + 5) == code.offset + 5


def test_unmapped_address_has_no_offset(code: Mapping) -> None:
    assert offset_in_file(os.getpid(), code.path, 5) is None


def test_missing_process_has_no_offset(code: Mapping) -> None:
    assert offset_in_file(UNUSED_PID, code.path, code.start) is None
