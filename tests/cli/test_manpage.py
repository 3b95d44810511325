"""The man page is complete, and groff renders it without warnings."""

from __future__ import annotations

import re
import runpy
import subprocess
from pathlib import Path

import pytest

from kvtop.cli.command_table import COMMANDS
from kvtop.cli.main import build_parser
from kvtop.widgets.keys import KEYS
from tests.commands.test_completion import every_parser
from tests.environment import needs_tool


@pytest.fixture(scope="module")
def source() -> str:
    return (Path(__file__).parents[2] / "docs" / "kvtop.1").read_text(encoding="utf-8")


def test_the_page_is_up_to_date(source: str) -> None:
    generator = runpy.run_path(str(Path(__file__).parents[2] / "scripts" / "manpage.py"))

    assert generator["man_page"]() == source, "run: make docs"


@pytest.mark.live
@needs_tool("groff")
def test_groff_renders_every_option_command_and_key_without_warnings(source: str) -> None:
    result = subprocess.run(
        ["groff", "-man", "-ww", "-Tascii", "-P-c", "-rLL=500n"],
        input=source,
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    assert result.stderr == ""
    rendered = subprocess.run(
        ["col", "-bx"], input=result.stdout, capture_output=True, text=True, check=True
    ).stdout
    for parser in every_parser():
        assert parser.prog.split()[-1] in rendered
    for action in build_parser()._actions:
        if action.dest == "help" or not action.option_strings:
            continue  # The synopsis covers PIDs.
        assert all(flag in rendered for flag in action.option_strings)
        assert (action.help or "").replace("%%", "%") in rendered
    for name in COMMANDS:
        assert f"\n   kvtop {name}\n" in rendered
    for key in KEYS:
        assert any(
            line.split() == [key.label] or line.split()[:1] == [key.label]
            for line in rendered.splitlines()
        ), key.label
        assert key.text in rendered
    # Quotes and tildes must survive copy and paste.
    assert "kvtop flame perf.data --only 'malloc|free'" in rendered
    assert "~/.config/kvtop/config.toml" in rendered


def test_the_page_lists_the_documented_variables_and_files(source: str) -> None:
    reference = (Path(__file__).parents[2] / "docs" / "reference.md").read_text()
    paragraph = reference.partition("## Environment variables\n\n")[2].partition("\n\n")[0]
    files = re.findall(r"^\| `(~/[^`]+)`", reference, re.MULTILINE)
    variables = re.findall(r"`([A-Z_]{5,})`", paragraph)
    assert len(variables) >= 4 and len(files) >= 2
    plain = source.replace("\\(ti", "~").replace("\\-", "-")
    for name in (*variables, *files):
        assert name in plain
