"""docs/reference.md says what kvtop's tables say."""

from __future__ import annotations

import importlib.util
from types import ModuleType

from kvtop.config.settings import OPTIONS
from kvtop.widgets.keys import KEYS
from tests.docs.pages import ROOT


def _generator() -> ModuleType:
    path = ROOT / "scripts" / "reference_docs.py"
    spec = importlib.util.spec_from_file_location("reference_docs", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_reference_is_up_to_date() -> None:
    module = _generator()
    for page in module.PAGES:
        text = page.read_text()
        assert module.rewritten(text) == text, "run: python scripts/reference_docs.py"


def test_variables_and_settings_are_called_as_the_options() -> None:
    """The page gives the rule instead of a list."""
    for option in OPTIONS:
        assert f"--{option.name.replace('_', '-')}" in option.flags


def test_reference_and_readme_list_the_keys() -> None:
    table = _generator().keys()
    assert table in (ROOT / "docs" / "reference.md").read_text()
    readme = (ROOT / "README.md").read_text()
    assert "\n".join(table.splitlines()[: len(KEYS) + 2]) in readme
