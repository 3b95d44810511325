"""Opens an exported file in the real speedscope application, in a browser.

The application comes from its npm package. If that cannot be fetched, the test is skipped, and
`test_speedscope` still checks the file's structure.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from kvtop.formats.speedscope import write_speedscope
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import Groups
from tests.browser import browser as browser
from tests.browser import needs_chromium
from tests.environment import tool
from tests.factories.stacks import stack

if TYPE_CHECKING:
    from playwright.sync_api import Browser

PACKAGE = "speedscope@1.25.0"
pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Download speedscope, and return the directory of its web page."""
    tool("npm").require()
    directory = tmp_path_factory.mktemp("speedscope")
    pack = ["npm", "--fetch-retries=0", "pack", "--silent", "--ignore-scripts", PACKAGE]
    try:
        subprocess.run(pack, cwd=directory, check=True, capture_output=True, timeout=60)
    except subprocess.CalledProcessError, subprocess.TimeoutExpired:
        pytest.skip("npm cannot fetch speedscope here")
    (archive,) = directory.glob("*.tgz")
    shutil.unpack_archive(archive, directory)
    return directory / "package" / "dist" / "release"


def example(table: StackTable) -> Groups:
    return {
        "node0": {
            stack(table, "_start", "main", "heavy"): 70,
            stack(table, "_start", "main", "k:ksys_read"): 30,
        },
        "node1": {stack(table, "_start", "idle<&>"): 5},
    }


@needs_chromium
def test_speedscope_shows_the_same_weights(browser: Browser, release: Path, tmp_path: Path) -> None:
    table = StackTable()
    file = tmp_path / "a.speedscope.json"
    file.write_text(write_speedscope(example(table), table, "two nodes"))
    page = browser.new_page(viewport={"width": 1200, "height": 600})
    page.goto((release / "index.html").as_uri())
    page.locator("input[type=file]").set_input_files(file)
    page.get_by_text("Sandwich").click()
    page.locator("tr", has_text="heavy").wait_for()
    rows = [text.split() for text in page.locator("tr").all_inner_texts()[1:]]
    title = page.locator("body").inner_text()
    total_and_self = {row[4]: (row[0], row[2]) for row in rows if len(row) == 5}
    assert total_and_self == {
        "heavy": ("70", "70"),
        "ksys_read": ("30", "30"),
        "main": ("100", "0"),
        "_start": ("100", "0"),
    }
    assert "node0" in title
