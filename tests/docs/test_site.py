"""The pages build into a site, unless a link is broken."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT

pytestmark = pytest.mark.live


def build(source: Path, site: Path) -> subprocess.CompletedProcess[str]:
    command = [source / "scripts" / "build-site.sh", sys.executable, site]
    return subprocess.run(command, capture_output=True, text=True)


@pytest.mark.slow
def test_the_site_has_navigation_and_search(tmp_path: Path) -> None:
    result = build(ROOT, tmp_path)

    assert result.returncode == 0, result.stderr
    assert 'href="clusters.html"' in (tmp_path / "docs" / "languages.html").read_text()
    assert "clickhous" in (tmp_path / "searchindex.js").read_text()
    assert "dashboard.gif" in (tmp_path / "index.html").read_text()


@pytest.mark.slow
def test_a_broken_link_fails_the_build(tmp_path: Path) -> None:
    source = tmp_path / "source"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*", "build", "tests", "*.kvtop"))
    with (source / "docs" / "store.md").open("a") as page:
        page.write("\n[A heading](install.md#no-such-heading) and [a page](no-such-page.md)\n")

    result = build(source, tmp_path / "site")

    assert result.returncode != 0
    assert "no-such-heading" in result.stderr
    assert "no-such-page" in result.stderr
