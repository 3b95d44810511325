"""``raft_server`` refuses bad input before it starts a node or changes any data."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.workload.storage.backup import write_backup
from kvtop.workload.storage.directory import (
    Identity,
    lock_directory,
    read_identity,
    save_identity,
)


@pytest.fixture(autouse=True)
def store_with_one_used_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lines = (f"node{n}ip=127.0.0.1\nnode{n}port={7000 + n}\n" for n in range(3))
    Path("test.conf").write_text("".join(lines))
    lock_directory(Path("data/node1")).close()
    save_identity(Path("data/node1"), Identity(1, 7, (0, 1, 2)))
    Path("data/node1/log").mkdir(0o700)
    with Path("store.bak").open("wb") as file:
        write_backup(file, [b"data"])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--dir data --restore store.bak", "data/node1 holds data"),
        ("--dir data --restore test.conf", "is not a snapshot"),
        ("--dir data/node1 --node 1", "the directory of one node"),
        ("--dir data --resp-port 65534", "at most 65533"),
    ],
)
def test_bad_usage_changes_no_node(arguments, message, capsys):
    assert main(["-f", "test.conf", *arguments.split()], "raft_server") == 2

    (error,) = capsys.readouterr().err.splitlines()
    assert message in error
    assert list(Path().rglob("identity.json")) == [Path("data/node1/identity.json")]


@pytest.mark.parametrize(
    "text", ["5", "[]", "null", '{"node": 1, "cluster": "x", "voters": [], "version": 3}']
)
def test_an_identity_of_the_wrong_shape_is_damaged(text):
    Path("data/node1/identity.json").write_text(text)

    with pytest.raises(ValueError, match="is damaged"):
        read_identity(Path("data/node1"))
