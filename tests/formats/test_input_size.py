"""Ordinary input opens however well it compresses, and input past a stated limit is refused."""

from __future__ import annotations

import gzip
import os
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.formats import streams
from kvtop.formats.model import ProfileError
from kvtop.formats.read import open_profile
from kvtop.util.bounded_decoders import (
    BYTES_EXEMPT_FROM_RATIO,
    MAX_COMPRESSION_RATIO,
    MAX_LINE_BYTES,
)

FOLDED = b"main;work 1\n" * 10_000
SAMPLES = 6000
DEEP_STACK = "\t            11a2 parse_value+0x39 (/usr/local/bin/parser)\n" * 60


def perf_sample(number: int) -> str:
    return f"parser  4211  {700 + number / 99:.6f}:   10101010 cpu-clock: \n{DEEP_STACK}\n"


def folded_sample(number: int) -> str:
    return f"main{';parse_value (/usr/local/lib/parser/values.py:12)' * 70} 1\n"


@pytest.mark.parametrize("sample", [perf_sample, folded_sample])
def test_gzipped_samples_of_a_deep_recursion_are_read(sample, tmp_path: Path) -> None:
    text = "".join(map(sample, range(SAMPLES))).encode()
    size = (tmp_path / "in.gz").write_bytes(gzip.compress(text))
    assert len(text) > max(BYTES_EXEMPT_FROM_RATIO, MAX_COMPRESSION_RATIO * size)

    assert open_profile(str(tmp_path / "in.gz")).total == SAMPLES


def test_a_huge_file_is_refused_without_reading_it(tmp_path: Path) -> None:
    path = tmp_path / "in.folded"
    path.write_bytes(FOLDED)
    os.truncate(path, 1 << 40)

    with pytest.raises(ProfileError, match="more than 1,024 MB, the limit for its format"):
        open_profile(str(path))


def test_the_limit_applies_after_unpacking_and_can_be_lifted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(streams, "MAX_BYTES_IN_MEMORY", len(FOLDED) // 4)
    (tmp_path / "in.gz").write_bytes(gzip.compress(FOLDED))
    command = ["flame", str(tmp_path / "in.gz"), "-o", str(tmp_path / "out.folded")]

    assert main(command) == 2
    assert "the limit for its format" in capsys.readouterr().err
    assert main([*command, "--no-limits"]) == 0


def test_an_endless_line_in_the_text_of_perf_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "perf.unfold"
    path.write_text(perf_sample(0) * 30)
    os.truncate(path, 2 * MAX_LINE_BYTES)

    with pytest.raises(ProfileError, match="a line is longer than 16 MB"):
        open_profile(str(path))
