"""Tests that a test without the ``live`` or ``release`` marker fails if it uses the machine."""

from __future__ import annotations

import pytest

from tests import unmarked

pytestmark = pytest.mark.live

VIOLATIONS = {
    "starts a process": "def test(): subprocess.run(['true'])",
    "uses the network": "def test():\n with socket.socket() as port: port.bind(('127.0.0.1', 0))",
    "reads a process in /proc": "def test(): open(f'/proc/{os.getpid()}/stat').close()",
    "looks up a host": "def test(): socket.getaddrinfo('127.0.0.1', 80)",
    "is skipped on some machines": "@pytest.mark.skipif(False, reason='')\ndef test(): pass",
    "has to run alone": "@pytest.mark.alone\ndef test(): pass",
    "sleeps": "def test(): time.sleep(0.001)",
}


@pytest.fixture(autouse=True)
def without_other_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


def failures(pytester: pytest.Pytester, code: str) -> list[str]:
    pytester.makepyfile(f"import os, pytest, socket, subprocess, time\n{code}")
    return [
        failure.longreprtext for failure in pytester.inline_run(plugins=[unmarked]).getfailures()
    ]


@pytest.mark.parametrize("what", VIOLATIONS)
def test_an_unmarked_test_is_told_what_it_did(what: str, pytester: pytest.Pytester) -> None:
    [message] = failures(pytester, VIOLATIONS[what])

    assert message == f"This test {what}. Mark it with pytest.mark.live."


def test_what_a_fixture_does_counts_too(pytester: pytest.Pytester) -> None:
    code = "@pytest.fixture\ndef child(): subprocess.run(['true'])\ndef test(child): pass"

    assert len(failures(pytester, code)) == 1


@pytest.mark.parametrize("kind", ["live", "release"])
def test_neither_a_marked_test_fails_nor_the_next(kind: str, pytester: pytest.Pytester) -> None:
    code = f"@pytest.mark.{kind}\n{VIOLATIONS['starts a process']}\ndef test_next(): pass"

    assert failures(pytester, code) == []


def test_the_plugin_watches_this_run(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.pluginmanager.is_registered(unmarked)
