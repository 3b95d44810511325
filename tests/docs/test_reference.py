"""Checks that the reference pages match the options, keys and rules declared in the code."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from kvtop.cli.command_table import COMMANDS
from kvtop.config.settings import OPTIONS
from kvtop.widgets.keys import KEYS
from tests.docs.pages import ROOT, page_id

GENERATOR = runpy.run_path(str(ROOT / "scripts" / "reference_docs.py"))
"""The globals of the script, which is not part of a package."""
REFERENCE = ROOT / "docs" / "reference.md"


@pytest.mark.parametrize("page", GENERATOR["PAGES"], ids=page_id)
def test_generated_sections_are_up_to_date(page: Path) -> None:
    text = page.read_text()

    assert GENERATOR["regenerate"](text) == text, "run: make docs"


def test_every_setting_is_named_after_its_option() -> None:
    """The reference states this rule instead of listing the settings and variables."""
    for option in OPTIONS:
        assert f"--{option.name.replace('_', '-')}" in option.flags


def test_the_reference_lists_every_command() -> None:
    text = REFERENCE.read_text()

    assert [name for name in COMMANDS if f"`kvtop {name}`" not in text] == []


def test_the_reference_lists_all_global_keys() -> None:
    assert GENERATOR["keys_section"]() in REFERENCE.read_text()


def test_the_readme_lists_the_main_keys() -> None:
    readme = (ROOT / "README.md").read_text()

    assert [key for key in KEYS if f"| `{key.label}` | {key.text} |" not in readme] == []
