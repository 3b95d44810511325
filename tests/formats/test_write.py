"""The suffix of a file name selects the output format."""

from __future__ import annotations

import pytest

from kvtop.formats.write import Output, output_of


@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("a.svg", Output.SVG),
        ("A.SVG", Output.SVG),
        ("x/a.folded", Output.FOLDED),
        ("a.speedscope.json", Output.SPEEDSCOPE),
        ("a.pb.gz", Output.PPROF),
        ("a.firefox.json", Output.FIREFOX),
        ("a.json", None),
        ("svg", None),
    ],
)
def test_the_name_says_what_it_holds(name: str, form: Output | None) -> None:
    assert output_of(name) is form
