"""The HTML page and the flamegraph of ``kvtop diff``."""

from __future__ import annotations

import json
from html import escape
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.commands.diff.page import write_page
from tests.commands.diff.runs import Service, compared, serving
from tests.formats.test_svg_diff import boxes

MARKUP = "<img src=x onerror=alert(1)>'\"&"


def folded(path: Path, **weights: int) -> str:
    path.write_text("".join(f"main;{name} {weight}\n" for name, weight in weights.items()))
    return str(path)


@pytest.mark.parametrize("step", [1, -1], ids=["a cure", "a regression"])
def test_the_flamegraph_has_the_widths_of_the_slower_side(tmp_path: Path, step: int) -> None:
    slow = folded(tmp_path / "slow.folded", facets=7400, page=2600)
    fast = folded(tmp_path / "fast.folded", page=2600)

    assert main(["diff", *[slow, fast][::step], "-o", str(tmp_path / "diff.svg")]) == 0

    assert "facets" in boxes((tmp_path / "diff.svg").read_text())


def test_the_page_has_the_verdict_the_tables_and_the_flamegraph(tmp_path: Path, capsys) -> None:
    files = folded(tmp_path / "a", facets=7400, page=2600), folded(tmp_path / "b", page=2600)
    main(["diff", *files, "--format", "json"])
    verdict = json.loads(capsys.readouterr().out)["headline"]

    assert main(["diff", *files, "-o", str(tmp_path / "diff.html")]) == 0

    page = (tmp_path / "diff.html").read_text()
    assert f'<p class="lead">{escape(verdict)}.</p>' in page
    assert "<code>facets</code></td>" in page and "<iframe" in page


def test_the_names_of_a_target_stay_text() -> None:
    before = serving(**{MARKUP: Service(latency=0.050), "other": Service()})
    after = serving(**{MARKUP: Service(), "other": Service()})

    page = write_page(compared(before, after), 10, False)

    assert "GET /&lt;img src=x" in page and "<img" not in page
