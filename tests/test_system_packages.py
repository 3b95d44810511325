"""What scripts/system-packages.sh asks for on a system that has nothing installed."""

import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "scripts" / "system-packages.sh"


@pytest.mark.live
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
    (tmp_path / "grep").symlink_to(shutil.which("grep") or "grep")
    for silent_program in (manager, "ldconfig", "id"):
        (tmp_path / silent_program).symlink_to("/bin/true")

    result = subprocess.run(
        [SCRIPT, mode], env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=True
    )

    assert packages <= set(result.stderr.split())
