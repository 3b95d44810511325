"""A name from a target cannot become a link, a mention or an emoji in Markdown."""

from __future__ import annotations

from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from kvtop.cli.main import main


@pytest.mark.parametrize(
    "name", ["checksum", "shop::thread::join", "fetch www.example.com", "@anna #12 $x$", "a|`b"]
)
@pytest.mark.parametrize("command", ["report new.folded", "diff old.folded new.folded"])
def test_name_in_markdown_is_always_in_a_code_span(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("old.folded").write_text(f"main;{name} 100\nmain;rest 1900\n")
    Path("new.folded").write_text(f"main;{name} 1900\nmain;rest 100\n")

    assert main([*command.split(), "-o", "out.md"]) == 0

    blocks = MarkdownIt("commonmark").enable("table").parse(Path("out.md").read_text())
    tokens = [token for block in blocks for token in block.children or ()]
    prose = " ".join(token.content for token in tokens if token.type != "code_inline")
    assert [word for word in name.split() if word in prose] == []
    assert name in [token.content for token in tokens if token.type == "code_inline"]
