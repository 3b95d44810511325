"""What the store's commands print for hostile values and for an invalid configuration."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.commands.store.kv import _lines_of, printable


@pytest.mark.parametrize(
    ("value", "printed"),
    [
        (b"plain", "plain"),
        (b"\x1b]0;title\x07", "\\x1b]0;title\\x07"),
        (b"\xff\n\t\\", "\\xff\\n\\t\\\\"),
        ("\u202e".encode(), "\\u202e"),
        (b"a\tb", "a\\tb"),
        (b"\\", "\\\\"),
    ],
)
def test_stored_value_cannot_control_the_terminal(value: bytes, printed: str) -> None:
    assert printable(value) == printed
    assert _lines_of([(b"a", b"b"), (b"key", value)]) == f"a\tb\nkey\t{printed}\n"


def test_server_names_the_invalid_line_of_its_configuration(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "bad.conf"
    path.write_text("node0ip=127.0.0.1\nnode0port=x\n")

    assert main(["--config", str(path)], "raft_server") == 2

    assert f"{path}:2:" in capsys.readouterr().err
