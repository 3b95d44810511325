"""Input that would give a wrong result, such as a file that was cut off, gets an error."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from kvtop.cli.main import main
from tests.corpus.selection import RUNS

WHOLE = RUNS["shell"]
SLOW, FAST = (WHOLE.with_name(f"{name}.kvtop") for name in ("jsonschema", "jsonschema.baseline"))


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_gate_needs_the_whole_recording_of_a_command(capsys):
    Path("cut.kvtop").write_bytes(WHOLE.read_bytes()[:-20])

    assert main(["diff", str(SLOW), str(FAST), "--fail-on", "time>10%"]) == 0
    assert main(["diff", str(WHOLE), "cut.kvtop"]) == 0
    assert main(["diff", str(WHOLE), "cut.kvtop", "--fail-on", "time>10%"]) == 2
    assert "cut.kvtop is incomplete" in capsys.readouterr().err


def test_a_part_of_a_command_is_not_compared_with_a_whole_run(capsys):
    Path("cut.kvtop").write_bytes(WHOLE.read_bytes()[:-20])

    assert main(["diff", str(WHOLE), "cut.kvtop"]) == 0
    assert capsys.readouterr().out.startswith("Unclear: cut.kvtop is incomplete")


def test_a_limit_that_no_share_can_reach_is_refused(capsys):
    assert main(["diff", str(WHOLE), str(WHOLE), "--fail-on", "self:main>200pp"]) == 2
    assert "could never fail" in capsys.readouterr().err


def test_a_recording_that_has_lost_all_samples_is_called_cut_off(capsys):
    header = gzip.decompress(WHOLE.read_bytes()).splitlines(keepends=True)[0]
    Path("cut.kvtop").write_bytes(gzip.compress(header))

    assert main(["flame", "cut.kvtop", "-o", "out.svg"]) == 2
    assert "was cut off" in capsys.readouterr().err


def test_joined_recordings_are_refused(capsys):
    Path("two.kvtop").write_bytes(2 * WHOLE.read_bytes())

    assert main(["flame", "two.kvtop", "-o", "out.svg"]) == 2
    assert "several recordings were joined" in capsys.readouterr().err


def test_joined_folded_stacks_lose_their_byte_order_marks():
    Path("two.folded").write_bytes(2 * "main;work 5\r\n".encode("utf-8-sig"))

    assert main(["flame", "two.folded", "-o", "out.folded"]) == 0
    assert Path("out.folded").read_text() == "main;work 10\n"


def test_a_missing_directory_is_not_one_without_incidents(capsys):
    assert main(["watch", "--list", "--output-dir", "typo"]) == 2
    assert "no such directory" in capsys.readouterr().err
