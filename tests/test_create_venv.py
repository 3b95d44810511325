"""How ``make run``, ``make test`` and ``make install`` get a Python that can run kvtop."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.environment import NOBODY, OTHER_USER, needs
from tests.machine import on_machine
from tests.scripted_programs import link_programs, write_script

pytestmark = pytest.mark.live

ROOT = Path(__file__).parents[1]
TOO_OLD = 'case "$*" in *version_info*) exit 1;; esac'
"""Stands in for Python 3.14: it fails the check of its version."""
UNIX_TOOLS = "cat chmod dirname find grep id mkdir mktemp realpath rm sed sort tail ln readlink"


class OldSystem:
    """A machine whose only Python is too old, and which has no package manager."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.programs = directory / "bin"
        self.venv = directory / "my venv"
        link_programs(self.programs, UNIX_TOOLS)
        self._old_python = write_script(self.programs / "python3", TOO_OLD)
        real_python = Path(sys.executable).resolve()
        self.new_python = real_python
        if real_python.parent == Path("/usr/bin"):  # It is hidden below.
            self.new_python = Path(shutil.copy(real_python, directory / "new-python"))

    def add_uv(self) -> None:
        """Add a uv whose download is the Python that runs the tests."""
        write_script(
            self.programs / "uv",
            f"""while [ "$1" != --install-dir ]; do shift; done
            mkdir -p "$2/cpython-$3.0-linux/bin"
            ln -s '{self.new_python}' "$2/cpython-$3.0-linux/bin/python$3"
            """,
        )

    def run(self, *command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        system_pythons = {path.resolve() for path in Path("/usr/bin").glob("python3*")}
        hidden: Mapping[str, Path] = dict.fromkeys(map(str, system_pythons), self._old_python)
        environment = {"PATH": str(self.programs), **variables}
        return on_machine(
            hidden,
            lambda: subprocess.run(command, env=environment, capture_output=True, text=True),
        )

    def create_venv(self, **variables: str) -> subprocess.CompletedProcess[str]:
        return self.run(ROOT / "scripts/create-venv.sh", self.venv, **variables)


@pytest.fixture
def system(tmp_path: Path) -> OldSystem:
    return OldSystem(tmp_path)


def test_without_a_suitable_python_one_is_downloaded_into_the_environment(
    system: OldSystem,
) -> None:
    system.add_uv()

    result = system.create_venv()

    assert result.returncode == 0, result.stderr
    assert "Downloading Python 3." in result.stderr
    assert (system.venv / "bin/pip").exists()


def test_a_failed_download_ends_make_with_the_reason_and_the_fix(system: OldSystem) -> None:
    write_script(system.programs / "uv", "echo 'error: no such host' >&2; exit 1")
    link_programs(system.programs, "make")
    checkout = system.directory / "checkout"
    shutil.copytree(ROOT / "scripts", checkout / "scripts")
    for name in ("Makefile", "pyproject.toml", ".python-version"):
        shutil.copy(ROOT / name, checkout)

    result = system.run("make", "-C", checkout, "run")

    assert result.returncode == 2
    assert "kvtop needs Python 3.15 or newer" in result.stderr
    assert "no such host" in result.stderr
    assert "make run PYTHON=" in result.stderr
    assert "not found" not in result.stderr


def test_a_failed_download_keeps_the_earlier_installation(system: OldSystem) -> None:
    write_script(system.programs / "uv", "exit 1")
    earlier = write_script(system.venv / "bin/kvtop", "true")

    assert system.create_venv().returncode == 2
    assert earlier.exists()


def test_an_old_python_that_the_user_chose_is_refused(system: OldSystem) -> None:
    system.add_uv()

    result = system.create_venv(PYTHON="python3")

    assert result.returncode == 2
    assert result.stderr.startswith("PYTHON=python3 is not Python 3.15 or newer.")


def test_an_installed_python_is_found_by_its_versioned_name(system: OldSystem) -> None:
    python = write_script(system.programs / "python3.15", "true")

    assert system.run(ROOT / "scripts/find-python.sh").stdout == f"{python}\n"


@needs(OTHER_USER)
@pytest.mark.parametrize("changeable", ["bin/python3.15", "bin", "lib/os.py", "lib"])
def test_root_does_not_get_a_python_that_another_user_can_change(
    system: OldSystem, changeable: str
) -> None:
    library = write_script(system.directory / "lib/os.py", "")
    write_script(system.programs / "python3.15", f'case "$*" in *print*) echo {library};; esac')
    find = ROOT / "scripts/find-python.sh", "root-owned"
    assert system.run(*find).returncode == 0

    os.chown(system.directory / changeable, NOBODY, NOBODY)

    assert system.run(*find).returncode == 1


@needs(OTHER_USER)
def test_root_does_not_get_a_python_through_a_link_that_another_user_can_change(
    system: OldSystem,
) -> None:
    library = write_script(system.directory / "lib/os.py", "")
    python = write_script(
        system.directory / "python", f'case "$*" in *print*) echo {library};; esac'
    )
    links = system.directory / "links"
    links.mkdir(mode=0o755)
    (links / "python").symlink_to(python)
    (system.programs / "python3.15").symlink_to("../links/python")
    find = ROOT / "scripts/find-python.sh", "root-owned"
    assert system.run(*find).returncode == 0

    os.chown(links, NOBODY, NOBODY)

    assert system.run(*find).returncode == 1


def test_a_tilde_in_the_chosen_python_is_expanded(system: OldSystem) -> None:
    python = write_script(system.directory / "mine", "true")

    result = system.run(ROOT / "scripts/find-python.sh", PYTHON="~/mine", HOME=str(python.parent))

    assert result.stdout == f"{python}\n"
