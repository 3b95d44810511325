"""Skips are summarized, and with ``--strict-skips`` they need a listed reason."""

from __future__ import annotations

import pytest

from tests import skips

UNLISTED_SKIPS = {
    "marker": "@pytest.mark.skip(reason='needs perf')\ndef test(): pass",
    "call": "def test(): pytest.skip('needs perf')",
    "module": "pytest.skip('needs perf', allow_module_level=True)",
}


@pytest.fixture(autouse=True)
def without_other_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


def failures(pytester: pytest.Pytester, code: str, option: str = "--strict-skips") -> list[str]:
    """Run a test module with the plugin, and return the messages of its failures."""
    pytester.makepyfile(f"import pytest\n{code}")
    run = pytester.inline_run(option, plugins=[skips])
    return [report.longreprtext for report in run.getfailures()]


@pytest.mark.parametrize("way", UNLISTED_SKIPS)
def test_an_unlisted_skip_fails(way: str, pytester: pytest.Pytester) -> None:
    [message] = failures(pytester, UNLISTED_SKIPS[way])

    assert message.startswith("Skipped: needs perf.")


def test_a_listed_skip_passes(pytester: pytest.Pytester) -> None:
    assert failures(pytester, "def test(): pytest.skip('needs autogroups')") == []


def test_an_expected_failure_is_not_a_skip(pytester: pytest.Pytester) -> None:
    assert failures(pytester, "@pytest.mark.xfail(strict=True)\ndef test(): assert False") == []


def test_any_skip_passes_without_the_option(pytester: pytest.Pytester) -> None:
    assert failures(pytester, UNLISTED_SKIPS["call"], option="--quiet") == []


def test_the_summary_has_each_reason_once(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        **{f"test_{way}": f"import pytest\n{code}" for way, code in UNLISTED_SKIPS.items()}
    )

    lines = pytester.runpytest_inprocess(plugins=[skips]).outlines

    assert [line for line in lines if "needs perf" in line] == ["    3  needs perf"]


def test_the_plugin_watches_this_run(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.pluginmanager.is_registered(skips)
