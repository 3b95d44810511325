"""Checks that each Chinese page has the same structure and commands as its English original."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.pages import blocks, headings, page_id, prose, translations

_CODE_SPAN = re.compile(r"(?<!`)`([^`]+)`(?!`)")
_TABLE_ROW = re.compile(r"^\|.*\|$", re.MULTILINE)
_SHELL_COMMENT = re.compile(r"(^|\s+)# .*$", re.MULTILINE)

for_each_translation = pytest.mark.parametrize(("english", "chinese"), translations(), ids=page_id)


def untranslated_parts_of_blocks(page: Path) -> list[tuple[str, str]]:
    """Return each block's info string and commands. Comments and diagrams may be translated."""
    return [
        (block.info, _SHELL_COMMENT.sub("", block.text) if block.is_shell else "")
        for block in blocks(page)
    ]


def heading_levels(page: Path) -> list[int]:
    return [heading.level for heading in headings(page)]


def test_the_readme_and_the_perf_guide_are_translated() -> None:
    assert {english.name for english, _ in translations()} == {"README.md", "perf-guide.md"}


@for_each_translation
def test_translation_has_the_same_headings(english: Path, chinese: Path) -> None:
    assert heading_levels(chinese) == heading_levels(english)


@for_each_translation
def test_translation_has_the_same_commands(english: Path, chinese: Path) -> None:
    assert untranslated_parts_of_blocks(chinese) == untranslated_parts_of_blocks(english)


@for_each_translation
def test_translation_has_the_same_keys_options_and_names(english: Path, chinese: Path) -> None:
    assert set(_CODE_SPAN.findall(prose(chinese))) == set(_CODE_SPAN.findall(prose(english)))


@for_each_translation
def test_translation_has_as_many_table_rows(english: Path, chinese: Path) -> None:
    assert len(_TABLE_ROW.findall(prose(chinese))) == len(_TABLE_ROW.findall(prose(english)))
