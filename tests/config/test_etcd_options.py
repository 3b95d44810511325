"""--cluster etcd and --endpoints on the command line."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.config.settings import UsageError
from kvtop.session import make_session
from tests.factories.session import config


def test_endpoints_are_parsed_and_deduplicated() -> None:
    parsed = config("--endpoints", "10.0.0.1:2379, h:1,[::1]:2,https://h:1/").endpoints
    assert parsed == (("", "10.0.0.1", 2379), ("https", "h", 1), ("", "::1", 2))


@pytest.mark.parametrize("text", ["", "host", "host:0", "host:65536", "ftp://h:1", "h:1/x", ":1"])
def test_invalid_endpoints_are_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="HOST:PORT"):
        config("--endpoints", text)


def test_endpoints_and_the_whole_machine_are_mutually_exclusive() -> None:
    with pytest.raises(UsageError, match="mutually exclusive"):
        config("--endpoints", "h:1", "--all")


@pytest.mark.live
def test_a_missing_etcd_gets_an_install_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["--cluster", "etcd", "--once"]) == 2
    assert "apt-get install etcd-server" in capsys.readouterr().err


@pytest.mark.live
@pytest.mark.parametrize(
    ("version", "message"),
    [("etcd Version: 3.3.25", "too old"), ("nothing", "cannot determine the version")],
)
async def test_an_etcd_that_is_too_old_is_refused(
    version: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "etcd"
    program.write_text(f"#!/bin/sh\necho '{version}'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    session = make_session(config("--cluster", "etcd"))
    with pytest.raises(UsageError, match=message):
        await session.start()
    await session.stop()
