"""Compares text with the golden files in ``goldens/``.

Set ``KVTOP_UPDATE_GOLDENS=1`` to regenerate them, and then review the diff.
"""

from __future__ import annotations

import os
from pathlib import Path

_DIRECTORY = Path(__file__).parent / "goldens"


def check(name: str | Path, text: str) -> None:
    """Assert that a text equals the golden file of this name or path, line by line."""
    path = _DIRECTORY / name
    if os.environ.get("KVTOP_UPDATE_GOLDENS"):
        path.parent.mkdir(exist_ok=True)
        path.write_text(text.rstrip("\n") + "\n", encoding="utf-8")
    expected = path.read_text(encoding="utf-8").rstrip("\n")
    assert text.rstrip("\n").splitlines() == expected.splitlines()
