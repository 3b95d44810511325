"""What scripts/system-packages.sh installs on a system that has nothing yet."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from kvtop.linux.tools import UBUNTU_TOOLS
from tests.machine import on_machine
from tests.scripted_programs import UBUNTU_PERF_WRAPPER, link_programs, write_script

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parents[1] / "scripts" / "system-packages.sh"
COMMON = dict.fromkeys(["binutils", "libzstd1", "python3-venv"], "1.0")
UBUNTU_22_04 = COMMON | {
    "linux-tools-generic": "5.15.0.130",
    "libbpf0": "1:0.5.0-1",
    "libdw1": "0.186-1",
}
UBUNTU_24_04 = COMMON | {
    "linux-tools-generic": "6.8.0-51",
    "libbpf1": "1:1.3.0-2",
    "libdw1t64": "0.190-1",
}
UBUNTU_26_04 = UBUNTU_24_04 | {"linux-perf": "7.0.0-1"}


def install_as_root(
    directory: Path, mode: str, versions: Mapping[str, str], broken: str = "nothing"
) -> tuple[set[str], str]:
    """Run the script with an apt that offers ``versions``, and cannot install ``broken``.

    Returns the installed packages and the script's messages.
    """
    log = directory / "installed"
    log.touch()
    link_programs(directory, "grep env")
    write_script(directory / "id", "echo 0")
    write_script(directory / "ldconfig", "true")
    write_script(directory / "perf", UBUNTU_PERF_WRAPPER)
    candidates = "".join(f"{name}) echo 'Candidate: {each}';;" for name, each in versions.items())
    write_script(directory / "apt-cache", f"case $2 in {candidates} esac")
    write_script(
        directory / "apt-get",
        f"""[ $1 = install ] || exit 0
        shift 3
        for name; do
            [ $name != {broken} ] && [ -n "$(apt-cache policy $name)" ] || exit 100
        done
        echo "$@" >>{log}""",
    )
    result = subprocess.run(
        [SCRIPT, mode], env={"PATH": str(directory)}, capture_output=True, text=True, check=True
    )
    return set(log.read_text().split()), result.stderr


@pytest.mark.parametrize(
    ("mode", "manager", "packages"),
    [
        ("run", "apt-get", {"binutils", "libdw1", "libzstd1"}),
        ("run", "dnf", {"binutils", "elfutils-libs", "libzstd"}),
        ("run", "pacman", {"binutils", "libelf", "zstd"}),
        ("test-all", "apt-get", {"clang", "llvm", "rustc"}),
    ],
)
def test_it_names_the_missing_packages(
    tmp_path: Path, mode: str, manager: str, packages: set[str]
) -> None:
    link_programs(tmp_path, "grep")
    for silent_program in (manager, "ldconfig", "id"):
        (tmp_path / silent_program).symlink_to("/bin/true")

    result = subprocess.run(
        [SCRIPT, mode], env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=True
    )

    assert packages <= set(result.stderr.split())


@pytest.mark.parametrize(
    ("versions", "libraries"),
    [(UBUNTU_22_04, {"libbpf0", "libdw1"}), (UBUNTU_24_04, {"libbpf1", "libdw1t64"})],
    ids=["22.04", "24.04"],
)
def test_libraries_are_installed_by_the_names_of_the_release(
    tmp_path: Path, versions: Mapping[str, str], libraries: set[str]
) -> None:
    installed, messages = install_as_root(tmp_path, "run", versions)

    assert libraries <= installed
    assert "does not offer" not in messages


@pytest.mark.parametrize(
    ("versions", "package"),
    [(UBUNTU_22_04, "linux-tools-generic"), (UBUNTU_26_04, "linux-perf")],
    ids=["22.04", "26.04"],
)
def test_ubuntus_failing_wrapper_does_not_count_as_perf(
    tmp_path: Path, versions: Mapping[str, str], package: str
) -> None:
    without_perf = {str(UBUNTU_TOOLS): None} if UBUNTU_TOOLS.is_dir() else {}

    installed, _ = on_machine(without_perf, lambda: install_as_root(tmp_path, "run", versions))

    assert {name for name in installed if name.startswith("linux-")} == {package}


def test_a_package_that_is_not_offered_does_not_block_the_others(tmp_path: Path) -> None:
    installed, messages = install_as_root(tmp_path, "test", UBUNTU_22_04)

    assert "binutils" in installed
    assert "This system does not offer: tmux\n" in messages


def test_a_package_that_cannot_be_installed_does_not_block_the_others(tmp_path: Path) -> None:
    installed, messages = install_as_root(tmp_path, "run", UBUNTU_22_04, broken="libbpf0")

    assert {"binutils", "libdw1"} <= installed
    assert "Could not install: libbpf0." in messages


def test_python_comes_from_the_distribution(tmp_path: Path) -> None:
    installed, _ = install_as_root(tmp_path, "python", {"python3.15-venv": "3.15.1-1"})

    assert installed == {"python3.15-venv"}


def test_a_release_candidate_of_python_is_not_installed(tmp_path: Path) -> None:
    installed, _ = install_as_root(tmp_path, "python", {"python3.15-venv": "3.15.0~rc1-1"})

    assert installed == set()
