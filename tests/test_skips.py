"""In CI, a test may be skipped only for a listed reason."""

from __future__ import annotations

import pytest

from tests import skips

UNLISTED_SKIPS = {
    "marker": "@pytest.mark.skip(reason='needs perf')\ndef test(): pass",
    "call": "def test(): pytest.skip('needs perf')",
    "module": "pytest.skip('needs perf', allow_module_level=True)",
}


@pytest.fixture(autouse=True)
def in_ci(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", "true")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


def failures(pytester: pytest.Pytester, code: str) -> list[str]:
    """Run a test module with the plugin, and return the messages of its failures."""
    pytester.makepyfile(f"import pytest\n{code}")
    return [report.longreprtext for report in pytester.inline_run(plugins=[skips]).getfailures()]


@pytest.mark.parametrize("way", UNLISTED_SKIPS)
def test_an_unlisted_skip_fails(way: str, pytester: pytest.Pytester) -> None:
    [message] = failures(pytester, UNLISTED_SKIPS[way])

    assert message.startswith("Skipped in CI: needs perf.")


def test_a_listed_skip_passes(pytester: pytest.Pytester) -> None:
    assert failures(pytester, "def test(): pytest.skip('needs autogroups')") == []


def test_an_expected_failure_is_not_a_skip(pytester: pytest.Pytester) -> None:
    assert failures(pytester, "@pytest.mark.xfail(strict=True)\ndef test(): assert False") == []


def test_any_skip_passes_outside_ci(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CI")

    assert failures(pytester, UNLISTED_SKIPS["call"]) == []


def test_the_plugin_watches_this_run(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.pluginmanager.is_registered(skips)
