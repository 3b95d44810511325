"""A node's data directory: its lock, its identity file, and durable directory operations."""

from __future__ import annotations

import fcntl
import json
import os
from pathlib import Path
from typing import IO

from msgspec import Struct, ValidationError, convert, to_builtins

REPLACE_NODE_HINT = (
    "Move this node's data directory away, then let the node join again (raft_server --node N "
    "--join): it copies the data from the other nodes."
)
"""The advice that ends most error messages about data that cannot be trusted."""
RESTORED_MARKER = "restored"
"""An empty file in a directory that was restored from a backup, and has no log yet."""
_IDENTITY_FILE = "identity.json"
_LOCK_FILE = "lock"
_VERSION = 3


class DirectoryInUse(OSError):
    """Another process has locked the data directory."""


def lock_directory(directory: Path) -> IO[bytes]:
    """Create and lock a directory until the result is closed. Raises DirectoryInUse, OSError."""
    make_directory(directory)
    file = (directory / _LOCK_FILE).open("ab")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise DirectoryInUse(
            f"{directory} is in use: this node is already running. Stop it, or use another --dir."
        ) from None
    return file


class Identity(Struct, frozen=True):
    """The node and the cluster that a data directory belongs to."""

    node: int
    cluster: int
    """The cluster ID. Messages with a different ID are dropped."""
    voters: tuple[int, ...]
    """The initial voters of the cluster. Empty for a node that joined later."""
    replaces: int = 0
    """After ``--force-new-cluster``, the ID of the previous cluster."""


class _Versioned(Struct):
    version: int


def is_node_directory(directory: Path) -> bool:
    """Return whether a node has kept its data in a directory. Never raises."""
    return all(os.access(directory / name, os.F_OK) for name in (_IDENTITY_FILE, _LOCK_FILE))


def read_identity(directory: Path) -> Identity | None:
    """Return the saved identity, or None for a new directory. Raises OSError, ValueError."""
    path = directory / _IDENTITY_FILE
    try:
        fields = json.loads(path.read_text())
        version, identity = convert(fields, _Versioned).version, convert(fields, Identity)
    except FileNotFoundError:
        return None
    except (ValueError, ValidationError) as error:
        raise ValueError(f"{path} is damaged: {error}. {REPLACE_NODE_HINT}") from None
    if version != _VERSION:
        raise ValueError(
            f"{directory} holds data of another version of kvtop. Run that version, or use "
            "another --dir."
        )
    return identity


def save_identity(directory: Path, identity: Identity) -> None:
    """Replace the directory's identity, atomically and durably. Raises OSError."""
    make_directory(directory)
    temporary = directory / f"{_IDENTITY_FILE}.tmp"
    with temporary.open("w") as file:
        file.write(json.dumps(to_builtins(identity) | {"version": _VERSION}) + "\n")
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(directory / _IDENTITY_FILE)
    sync_directory(directory)


def make_directory(path: Path) -> None:
    """Create a directory and its parents durably, so that they survive a power loss."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(0o700, exist_ok=True)
        sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Make the creation, renaming and deletion of the directory's entries durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
