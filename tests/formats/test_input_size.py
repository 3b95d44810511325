"""Ordinary input opens however well it compresses, and input past a stated limit is refused."""

from __future__ import annotations

import gzip
import os
import tracemalloc
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.formats import streams
from kvtop.formats.detect import HEAD_SIZE
from kvtop.formats.model import ProfileError
from kvtop.formats.read import open_profile
from kvtop.util.bounded_decoders import (
    BYTES_EXEMPT_FROM_RATIO,
    MAX_COMPRESSION_RATIO,
    MAX_LINE_BYTES,
)

DIFFERENCE = b"main;work 1 2\n" * 10_000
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
    path = tmp_path / "in.json"
    path.write_bytes(b'{"shared": {}}' + b" " * HEAD_SIZE)
    os.truncate(path, 1 << 40)

    with pytest.raises(ProfileError, match="more than 1,024 MB, the limit for its format"):
        open_profile(str(path))


def test_the_limit_applies_after_unpacking_and_can_be_lifted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(streams, "MAX_BYTES_IN_MEMORY", len(DIFFERENCE) // 4)
    (tmp_path / "in.gz").write_bytes(gzip.compress(DIFFERENCE))
    command = ["flame", str(tmp_path / "in.gz"), "-o", str(tmp_path / "out.folded")]

    assert main(command) == 2
    assert "the limit for its format" in capsys.readouterr().err
    assert main([*command, "--no-limits"]) == 0


def test_folded_stacks_are_not_held_in_memory(tmp_path: Path) -> None:
    path = tmp_path / "in.folded"
    size = path.write_text("".join(f"main;{'work' * 1000} {n}\n" for n in range(10_000)))

    tracemalloc.start()
    try:
        profile = open_profile(str(path))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert profile.total == sum(range(10_000))
    assert peak < size / 3


@pytest.mark.parametrize("sample", [perf_sample, folded_sample])
def test_an_endless_line_is_refused(sample, tmp_path: Path) -> None:
    path = tmp_path / "in"
    path.write_text(sample(0) * 30)
    os.truncate(path, 2 * MAX_LINE_BYTES)

    with pytest.raises(ProfileError, match="a line is longer than 16 MB"):
        open_profile(str(path))
