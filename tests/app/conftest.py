"""Fixtures for the tests of the applications."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.collectors.helpers import processes


@pytest.fixture
def pid() -> Iterator[int]:
    """Provide a real process, because source files are read with the target's permissions."""
    with processes(["sleep", "infinity"]) as (process,):
        yield process.pid
