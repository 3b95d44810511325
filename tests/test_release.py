"""The release scripts, and the packages that they build."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from kvtop import __version__

ROOT = Path(__file__).parents[1]
GENERATED_SUFFIXES = {".pyc"}


def release_notes(tag: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [ROOT / "scripts" / "release-notes.sh", tag], capture_output=True, text=True
    )


@pytest.mark.live
def test_the_release_notes_are_the_changelog_entry_of_the_current_version() -> None:
    result = release_notes(f"v{__version__}")

    assert result.returncode == 0, result.stderr
    entry = (ROOT / "CHANGELOG.md").read_text().split(f"\n## {__version__} ")[1]
    entry_without_date = entry.split("\n## ")[0].partition("\n")[2]
    assert result.stdout.strip() == entry_without_date.strip()


@pytest.mark.live
def test_a_tag_that_is_not_the_version_is_refused() -> None:
    result = release_notes("v0.0.1")

    assert result.returncode == 2
    assert f"the version is {__version__}" in result.stderr


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the packages. The script fails unless the wheel works away from the checkout."""
    directory = tmp_path_factory.mktemp("dist")
    environment = {**os.environ, "PYTHON": sys.executable}
    subprocess.run([ROOT / "scripts" / "build-dist.sh", directory], env=environment, check=True)
    return directory


def files_in(directory: str) -> set[str]:
    paths = (path for path in (ROOT / directory).rglob("*") if path.is_file())
    return {str(path.relative_to(ROOT)) for path in paths if path.suffix not in GENERATED_SUFFIXES}


@pytest.mark.release
@pytest.mark.timeout(600)
def test_the_wheel_has_every_file_of_the_package(dist: Path) -> None:
    with zipfile.ZipFile(dist / f"raft_kvtop-{__version__}-py3-none-any.whl") as wheel:
        assert files_in("kvtop") - set(wheel.namelist()) == set()


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("directory", ["corpus", "docs", "examples", "scripts", "tests"])
def test_the_sdist_has_everything_that_the_tests_need(dist: Path, directory: str) -> None:
    with tarfile.open(dist / f"raft_kvtop-{__version__}.tar.gz") as sdist:
        names = {name.partition("/")[2] for name in sdist.getnames()}

    assert files_in(directory) - names == set()
