"""Both formats of the cluster config file, and their error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.cluster_config import ConfigError, load_config

CLASSIC = """\
# the cluster
node0ip=127.0.0.1
node0port=7100

node1ip = 127.0.0.1   # the second
node1port = 7101
"""
TOML = """\
dir = "data"
[[node]]
host = "127.0.0.1"
port = 7100
resp_port = 7200

[[node]]  # the second
id = 5
host = "127.0.0.1"
port = 7101
"""


def _write(directory: Path, name: str, text: str) -> Path:
    path = directory / name
    path.write_text(text)
    return path


def test_reads_the_classic_format(tmp_path: Path) -> None:
    config = load_config(_write(tmp_path, "test.conf", CLASSIC))
    assert config.addresses == {
        0: NodeAddress("127.0.0.1", 7100),
        1: NodeAddress("127.0.0.1", 7101),
    }
    assert config.directory is None


def test_reads_toml(tmp_path: Path) -> None:
    config = load_config(_write(tmp_path, "test.toml", TOML))
    assert config.addresses == {
        0: NodeAddress("127.0.0.1", 7100),
        5: NodeAddress("127.0.0.1", 7101),
    }
    assert config.nodes[0].resp_port == 7200
    assert config.directory == Path("data")


@pytest.mark.parametrize(
    ("suffix", "text", "line", "reason"),
    [
        ("conf", "node0ip=127.0.0.1\nnode0port=abc\n", 2, "abc"),
        ("conf", "node0ip=127.0.0.1\nnode0port=70000\n", 2, "70000"),
        ("conf", "\nnode0ip=127.0.0.1\n", 2, "node0port"),
        ("conf", "node0port=1\n", 1, "node0ip"),
        ("conf", "node0ip=a\nnode0port=1\nnode0ip=b\n", 3, "twice"),
        ("conf", "node0ip=a\nnode0port=1\nnode1ip=a\nnode1port=1\n", 4, "node 0"),
        ("conf", "nodes=3\n", 1, "nodeNip=HOST"),
        ("conf", "", 1, "no node"),
        ("toml", "[[node]]\nhost = \n", 2, "Invalid"),
        ("toml", "[[node]]\nhost = '127.0.0.1'\nport = 0\n", 3, "0"),
        ("toml", "[[node]]\nhost = '127.0.0.1'\n", 1, "port"),
        ("toml", "[[node]]\nhost='a'\nport=1\n[[node]]\nhost='a'\nport=2\nid=0\n", 4, "twice"),
        ("toml", "[[node]]\nhost='a'\nport=1\ncolor=3\n", 4, "color"),
        ("toml", "[[node]]\nhost='a'\nport=1\n[[node]]\nport=2\nhost='b'\nid=-1\n", 7, "id"),
        ("toml", "\ncolor = 3\n", 2, "color"),
        ("toml", "", 1, "[[node]]"),
    ],
)
def test_an_error_names_the_file_and_the_line(
    tmp_path: Path, suffix: str, text: str, line: int, reason: str
) -> None:
    path = _write(tmp_path, f"bad.{suffix}", text)
    with pytest.raises(ConfigError) as caught:
        load_config(path)
    assert str(caught.value).startswith(f"{path}:{line}: ")
    assert reason in str(caught.value)


def test_an_unreadable_file_gives_a_clear_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^cannot read .*none.conf: No such file or directory$"):
        load_config(tmp_path / "none.conf")
    with pytest.raises(ConfigError, match=r"Is a directory$"):
        load_config(tmp_path)


def test_a_binary_file_gives_a_clear_error(tmp_path: Path) -> None:
    path = tmp_path / "bad.conf"
    path.write_bytes(b"node0ip=\xff\xfe")
    with pytest.raises(ConfigError, match="is not a text file"):
        load_config(path)
