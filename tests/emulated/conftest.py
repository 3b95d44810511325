from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.emulated.emulator import PROGRAMS


@pytest.fixture
def work(tmp_path: Path) -> Path:
    """A directory with the programs."""
    return shutil.copytree(PROGRAMS, tmp_path / "work")
