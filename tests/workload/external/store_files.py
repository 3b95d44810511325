"""Helpers for writing the description of an external store."""

from __future__ import annotations

from pathlib import Path

from kvtop.workload.external.config import load_store
from kvtop.workload.external.monitor import ExternalStore

STARTED_NODES = 'nodes = 3\nstart = "sleep {n}"\n'


def write_store_file(directory: Path, text: str) -> Path:
    file = directory / "my.toml"
    file.write_text(text)
    return file


def load(directory: Path, text: str) -> ExternalStore:
    return load_store(write_store_file(directory, text))
