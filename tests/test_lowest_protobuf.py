"""Generated protobuf code refuses a runtime that is older than its generator."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]


def version_after(prefix, path):
    return tuple(map(int, re.search(rf"{prefix}([\d.]+)", path.read_text())[1].split(".")))


def test_the_lowest_allowed_protobuf_can_load_the_generated_modules():
    modules = (ROOT / "kvtop").rglob("*_pb2.py")
    generated_by = max(version_after("Python Version: ", module) for module in modules)

    assert version_after('"protobuf>=', ROOT / "pyproject.toml") >= generated_by
