"""The suffix of a file name selects the output format."""

from __future__ import annotations

import pytest

from kvtop.formats.write import OutputFormat, format_for_filename


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.svg", OutputFormat.SVG),
        ("A.SVG", OutputFormat.SVG),
        ("x/a.folded", OutputFormat.FOLDED),
        ("a.speedscope.json", OutputFormat.SPEEDSCOPE),
        ("a.pb.gz", OutputFormat.PPROF),
        ("a.json", None),
        ("svg", None),
    ],
)
def test_the_suffix_selects_the_format(name: str, expected: OutputFormat | None) -> None:
    assert format_for_filename(name) is expected
