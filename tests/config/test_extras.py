"""The error for a missing extra gives a command that works for the way kvtop was installed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from kvtop.config.extras import missing_extra


@pytest.mark.parametrize(
    ("marker", "command"),
    [
        ("pipx_metadata.json", "pipx install --force '.[serve]'"),
        ("uv-receipt.toml", "uv tool install --force '.[serve]'"),
    ],
)
def test_a_tool_installer_is_recognized_by_its_file(
    marker: str, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / marker).touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))

    assert str(missing_extra("kvtop serve", "serve")).endswith(f"run: {command}")


def test_pip_is_not_recommended_where_it_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pip", None)

    assert "uvx --from '.[serve]' kvtop" in str(missing_extra("kvtop serve", "serve"))
