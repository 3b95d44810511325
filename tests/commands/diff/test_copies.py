"""``kvtop diff`` does not count copies of one run as separate runs."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from corpus.case import RECORDINGS
from kvtop.cli.main import main

pytestmark = pytest.mark.live


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    old = (RECORDINGS / "jsonschema.baseline.kvtop").read_bytes()
    Path("a.kvtop").write_bytes(old)
    Path("copy.kvtop").write_bytes(old)
    Path("b.kvtop").write_bytes((RECORDINGS / "jsonschema.kvtop").read_bytes())
    stacks = b"main;parse 30000\nmain;render 10000\n"
    Path("a.folded").write_bytes(stacks)
    Path("copy.folded.gz").write_bytes(gzip.compress(stacks))
    Path("b.folded").write_text("main;parse 50000\nmain;render 10000\n")


@pytest.mark.parametrize(
    "arguments",
    [
        "a.kvtop,copy.kvtop b.kvtop",
        "b.kvtop a.kvtop,copy.kvtop",
        "a.kvtop b.kvtop,copy.kvtop",
        "a.kvtop copy.kvtop --fail-on time>50%",
        "a.folded,copy.folded.gz b.folded",
    ],
)
def test_a_copy_is_refused(arguments: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["diff", *arguments.split()]) == 2

    output, error = capsys.readouterr()
    assert not output and error.count("\n") == 1 and " is a copy of a." in error


def test_a_deterministic_profile_that_has_not_changed_passes_a_gate() -> None:
    assert main(["diff", "a.folded", "copy.folded.gz", "--fail-on", "self:parse>5pp"]) == 0
