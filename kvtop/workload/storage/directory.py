"""The data directory of a node: its lock, and whose data it holds."""

from __future__ import annotations

import fcntl
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO

REPLACE_NODE_HINT = (
    "Remove this node from the cluster (kvtop kv member remove), then let it join again with an "
    "empty data directory (kvtop server --join): a voter that forgot its vote could vote twice."
)
"""What to do with a node whose data cannot be trusted."""
_IDENTITY_FILE = "identity.json"
_VERSION = 2
"""Of all that is in the directory."""


class DirectoryInUse(OSError):
    """Another process works in the data directory."""


def lock_directory(directory: Path) -> IO[bytes]:
    """Create and lock a directory until the file is closed. Raises DirectoryInUse, OSError."""
    make_directory(directory)
    file = (directory / "lock").open("ab")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise DirectoryInUse(
            f"{directory} is in use: this node runs already. End it first, or choose another --dir."
        ) from None
    return file


@dataclass(frozen=True, slots=True)
class Identity:
    """Whose data a directory holds."""

    node: int
    cluster: int
    """The id that all nodes of the cluster share."""
    voters: tuple[int, ...]
    """The first voters of the cluster; empty for a node that joined later."""
    replaces: int = 0
    """The cluster that this one replaces, after ``--force-new-cluster``."""


def read_identity(directory: Path) -> Identity | None:
    path = directory / _IDENTITY_FILE
    try:
        fields = json.loads(path.read_text())
        version = fields.pop("version", 1)
        fields["voters"] = tuple(fields["voters"])
        identity = Identity(**fields)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{path} is damaged: {error}. {REPLACE_NODE_HINT}") from None
    if version != _VERSION:
        text = f"{directory} holds data of another version of kvtop. Start that one"
        raise ValueError(f"{text}, or choose another --dir.")
    return identity


def load_or_save_identity(directory: Path, identity: Identity, replace: bool = False) -> Identity:
    """Return the saved identity; if there is none, or to ``replace`` it, save this one.

    Raises OSError; ValueError if the directory is another node's.
    """
    saved = read_identity(directory)
    if saved is None or replace:
        _save(directory, identity)
        return identity
    if saved.node != identity.node:
        raise ValueError(f"{directory} holds the data of node {saved.node}, not {identity.node}")
    return saved


def _save(directory: Path, identity: Identity) -> None:
    make_directory(directory)
    temporary = directory / f"{_IDENTITY_FILE}.tmp"
    with temporary.open("w") as file:
        file.write(json.dumps(asdict(identity) | {"version": _VERSION}) + "\n")
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(directory / _IDENTITY_FILE)
    sync_directory(directory)


def make_directory(path: Path) -> None:
    """Create a directory and its parents so that a power loss does not remove them again."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(0o700, exist_ok=True)
        sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
