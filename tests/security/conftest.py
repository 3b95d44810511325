"""Fixtures for attacks by an unprivileged user."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.environment import OTHER_USERS_PROCESSES
from tests.security.attacker import Sandbox


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    """Provide a scratch directory that root shares with the attacker."""
    OTHER_USERS_PROCESSES.require()
    # The attacker cannot enter tmp_path: its parent is private to the user who runs pytest.
    with (
        tempfile.TemporaryDirectory(prefix="kvtop-test-", dir="/tmp") as directory,
        Sandbox(Path(directory)) as sandbox,
    ):
        yield sandbox
