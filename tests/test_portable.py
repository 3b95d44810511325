"""The portable tarball, used with none of this system's Python, perf and binutils."""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from kvtop import __version__
from tests.collectors.helpers import processes, read_line
from tests.e2e.test_request_chain import CLIENT, SERVER
from tests.environment import OTHER_USERS_PROCESSES, TRACEPOINTS, needs, needs_bpf, tool
from tests.security.targets import BUSY_C_PROGRAM, compile_c

SCRIPT = Path(__file__).parents[1] / "scripts" / "build-portable.sh"
MAX_DOWNLOAD_BYTES = 60_000_000
NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
_AT_START_OF_PERF = """
#include <stdio.h>
#include <string.h>
#include <unistd.h>
extern char *program_invocation_short_name;
__attribute__((constructor)) static void start(void) {
    if (strcmp(program_invocation_short_name, "perf") == 0) %s;
}
"""
ANNOUNCES_ITSELF = _AT_START_OF_PERF % 'fputs("preloaded into perf", stderr)'
FAILS_IN_PERF = _AT_START_OF_PERF % "_exit(1)"
"""It stands for a library that needs a newer glibc than this system has."""

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def tarball(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build it, unless ``$KVTOP_TEST_TARBALL`` names one, as in the release workflow."""
    if "KVTOP_TEST_TARBALL" in os.environ:
        return Path(os.environ["KVTOP_TEST_TARBALL"]).resolve(strict=True)
    system = platform.freedesktop_os_release()
    if (system["ID"], system.get("VERSION_ID")) != ("debian", "12"):
        pytest.skip("needs Debian 12")
    tool("micromamba").require()
    directory = tmp_path_factory.mktemp("dist")
    subprocess.run([SCRIPT, directory], check=True)
    return directory / f"kvtop-{__version__}-linux-x86_64.tar.gz"


@pytest.fixture(scope="module")
def bundle(tarball: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Unpack it where no other user can reach it, as in /root."""
    directory = tmp_path_factory.mktemp("unpacked") / "my tools"
    directory.mkdir(mode=0o700)
    subprocess.run(["tar", "xf", tarball, "-C", directory], check=True)
    return directory / "kvtop-portable"


def programs_directory(directory: Path, *names: str) -> Path:
    """Return a directory for PATH that has only these of the system's programs."""
    programs = directory / "bin"
    programs.mkdir()
    for name in names:
        (programs / name).symlink_to(shutil.which(name) or name)
    return programs


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    programs = programs_directory(tmp_path, "stdbuf", "true")
    return {"PATH": str(programs), "HOME": str(tmp_path), "PWD": str(tmp_path)}


def output_of(environment: dict[str, str], *command: str | Path) -> str:
    result = subprocess.run(
        command, env=environment, cwd=environment["PWD"], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def test_the_build_says_that_it_needs_micromamba(tmp_path: Path) -> None:
    path = programs_directory(tmp_path, "bash", "dirname")

    result = subprocess.run([SCRIPT], env={"PATH": str(path)}, capture_output=True, text=True)

    assert result.returncode == 2
    assert "needs micromamba" in result.stderr


def test_the_download_is_small(tarball: Path) -> None:
    assert tarball.stat().st_size < MAX_DOWNLOAD_BYTES


@pytest.mark.parametrize("name", ["raft_server", "kv_stress_test", "simple_stress_test"])
def test_it_has_the_programs_of_the_store(
    bundle: Path, environment: dict[str, str], name: str
) -> None:
    assert output_of(environment, bundle / name, "--help").startswith(f"usage: {name} ")


def test_it_has_the_man_page_and_the_schemas(bundle: Path) -> None:
    assert (bundle / "share/man/man1/kvtop.1").is_file()
    bundled, published = bundle / "share/kvtop/schemas", SCRIPT.parents[1] / "docs/schemas"
    assert {file.name for file in bundled.iterdir()} == {file.name for file in published.iterdir()}


def test_only_root_may_change_what_root_has_unpacked(tarball: Path) -> None:
    with tarfile.open(tarball) as archive:
        assert [file.name for file in archive if file.uid != 0 or file.mode & 0o022] == []


@pytest.mark.parametrize(
    ("license_file", "source"),
    [
        ("debian/linux-perf/copyright", "linux="),
        ("debian/libdw1/copyright", "elfutils="),
        ("debian/libunwind8/copyright", "libunwind="),
        ("debian/libbpf1/copyright", "libbpf="),
        ("conda-forge/binutils_impl_linux-64/COPYING3", "binutils_impl_linux-64="),
        ("conda-forge/elfutils/COPYING-LGPLV3", "elfutils="),
        ("conda-forge/zstd/LICENSE", "zstd="),
        ("conda-forge/python/LICENSE", "python="),
    ],
)
def test_a_bundled_program_has_its_license_and_the_version_of_its_source(
    bundle: Path, license_file: str, source: str
) -> None:
    assert (bundle / "licenses" / license_file).is_file()
    assert f" {source}" in (bundle / "licenses" / "SOURCES.txt").read_text()


def test_the_listed_version_of_linux_is_that_of_perf(
    bundle: Path, environment: dict[str, str]
) -> None:
    version = output_of(environment, bundle / "bin/kvtop-tools/perf", "version").split()[-1]

    assert f" linux={version}-" in (bundle / "licenses" / "SOURCES.txt").read_text()


@pytest.mark.parametrize("name", ["libdw.so.1", "libelf.so.1", "libzstd.so.1"])
def test_a_library_is_loaded_by_its_name_and_needs_only_glibc_of_the_host(
    bundle: Path, environment: dict[str, str], name: str
) -> None:
    (python,) = bundle.glob("bin/python3.*[0-9]")
    script = f"import ctypes; ctypes.CDLL({name!r}); print(open('/proc/self/maps').read())"

    maps = output_of(environment, python, "-I", "-S", "-c", script)

    loaded = {Path(path) for path in re.findall(r" (/.*/lib[^/\n]*\.so.*)", maps)}
    of_host = {path.name.split(".")[0] for path in loaded if bundle not in path.parents}
    assert bundle / "lib" / name in loaded
    assert of_host <= {"libc", "libdl", "libm", "libpthread", "librt", "libutil"}


def preloading(source: str, directory: Path) -> dict[str, str]:
    """Return the variable that preloads a library with this source."""
    library = directory / "preloaded.so"
    compiler = "cc", "-shared", "-fPIC", "-x", "c", "-o", library, "-"
    subprocess.run(compiler, input=source, text=True, check=True)
    return {"LD_PRELOAD": str(library)}


def test_perf_gets_a_preloaded_library_like_the_systems_perf(
    bundle: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    environment |= preloading(ANNOUNCES_ITSELF, tmp_path)

    output = output_of(environment, bundle / "bin/kvtop-tools/perf", "version")

    assert "preloaded into perf" in output


def test_perf_does_without_a_preloaded_library_that_does_not_fit(
    bundle: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    environment |= preloading(FAILS_IN_PERF, tmp_path)

    assert "perf version" in output_of(environment, bundle / "bin/kvtop-tools/perf", "version")


def test_a_command_gets_the_environment_unchanged(
    bundle: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    environment |= {"PYTHONHOME": "/opt/app", "LD_LIBRARY_PATH": "/opt/app/lib", "app.mode": "1"}
    command = "/bin/cp", "/proc/self/environ", "seen"

    output_of(environment, bundle / "kvtop", "--once", "--", *command)

    entries = (tmp_path / "seen").read_text().rstrip("\0").split("\0")
    assert dict(entry.split("=", 1) for entry in entries) == environment


def test_a_path_with_a_colon_is_refused(bundle: Path, tmp_path: Path) -> None:
    directory = tmp_path / "a:b"
    directory.mkdir()

    result = subprocess.run([shutil.copy(bundle / "kvtop", directory)], capture_output=True)

    assert result.returncode == 2
    assert b"has a colon" in result.stderr


def test_the_demo_runs_and_imports_nothing_from_the_current_directory(
    bundle: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    for module in ("kvtop", "asyncio", "sitecustomize"):
        (tmp_path / f"{module}.py").write_text("open('imported', 'w')")
    environment["PYTHONPATH"] = "."

    report = output_of(environment, bundle / "kvtop", "--once", "--duration", "5")

    assert "leader" in report
    assert not (tmp_path / "imported").exists()


@needs_bpf
def test_a_route_has_the_line_on_which_it_waits(
    bundle: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    script = tmp_path / "shop.py"
    script.write_text(SERVER)
    with processes([sys.executable, str(script)]) as (server,):
        port = read_line(server).decode().strip()
        with processes([sys.executable, "-c", CLIENT, port]):
            options = "--once", "--duration", "8", "--attach", str(server.pid)
            report = output_of(environment, bundle / "kvtop", *options)

    assert "GET /orders/{id}" in report
    assert "wait_for_stock (shop.py:6)" in report


@needs(OTHER_USERS_PROCESSES)
def test_another_users_c_program_has_lines(
    bundle: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    """The lines are read as that user, who cannot reach the bundle."""
    program = compile_c(BUSY_C_PROGRAM, tmp_path / "busy")
    with processes([*NOBODY, f"./{program.name}"], cwd=tmp_path) as (busy,):
        read_line(busy)
        options = "--once", "--duration", "5", "--attach", str(busy.pid)
        report = output_of(environment, bundle / "kvtop", *options)

    assert "busy.c:4" in report


@needs(TRACEPOINTS)
def test_perf_can_use_tracepoints(bundle: Path, environment: dict[str, str]) -> None:
    options = "-e", "raw_syscalls:sys_enter", "--", "/bin/sleep", "1"

    report = output_of(environment, bundle / "kvtop", "stat", *options)

    assert re.search(r"\d +raw_syscalls:sys_enter|raw_syscalls:sys_enter +\d", report)
