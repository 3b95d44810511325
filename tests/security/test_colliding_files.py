"""A process never gets the function names of another file with the same path, inode or build ID."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvtop.symbols.aliases import alias, without_alias
from kvtop.symbols.perf_map import has_perf_map
from tests.collectors.helpers import kvtop, processes
from tests.environment import MOUNTS, needs, needs_perf
from tests.security.targets import compile_c, recorded_text

pytestmark = [pytest.mark.live, needs_perf]

PROGRAM = """
#include <stdio.h>
#include <time.h>
__attribute__((noinline)) void NAME(void) { for (volatile int i = 0; i < 3000000; i++); }
int main(int count, char **arguments) {
    if (count > 1) { fclose(fopen("started", "w")); fclose(fopen(arguments[1], "r")); }
    while (clock() < CLOCKS_PER_SEC * SECONDS) NAME();
}
"""
"""With the name of a FIFO, it waits for a writer before it works."""
ONCE_STARTED = "until [ -e started ]; do sleep 0.05; done"


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide the programs ``one`` and ``two``, which differ only in the name of their function."""
    monkeypatch.chdir(tmp_path)
    os.mkfifo("go")
    for name in "one", "two":
        flags = "-static", "-g0", "-DSECONDS=1.2", f"-Wl,--build-id=0x{'12' * 20}"
        compile_c(PROGRAM, tmp_path / name, f"-DNAME=work_of_{name}", *flags)


def names_in_run(script: str) -> set[str]:
    kvtop("--once", "-F", "99", "--record", "run.kvtop", "--", "sh", "-c", script, check=True)
    text = recorded_text(Path("run.kvtop"))
    return {name for name in ("one", "two") if f"work_of_{name}" in text}


@pytest.mark.slow
def test_a_program_that_is_overwritten_in_place_gets_its_new_names() -> None:
    assert "two" in names_in_run("cp one app; ./app; ./app; ./app; cp two app; ./app")


def test_a_program_whose_directory_is_swapped_does_not_get_the_new_names() -> None:
    for directory, name in ("old", "one"), ("new", "two"):
        Path(directory).mkdir()
        shutil.copy(name, f"{directory}/app")

    script = f"old/app go & {ONCE_STARTED}; mv old gone; mv new old; : >go; wait"

    assert "two" not in names_in_run(script)


def test_a_link_in_place_of_a_program_does_not_reveal_the_names_of_its_target() -> None:
    script = f"cp one app; ./app go & {ONCE_STARTED}; ln -sf two app; : >go; wait"

    assert "two" not in names_in_run(script)


@needs(MOUNTS)
def test_a_program_in_a_chroot_does_not_get_the_names_of_the_hosts_file(tmp_path: Path) -> None:
    inside = Path("jail", *tmp_path.parts[1:])
    inside.mkdir(parents=True)
    shutil.copy("two", inside / "one")

    assert "one" not in names_in_run(f"/usr/sbin/chroot jail {tmp_path}/one")


@needs(MOUNTS)
def test_brief_programs_in_a_container_do_not_get_the_names_of_the_hosts_file(
    tmp_path: Path,
) -> None:
    compile_c(PROGRAM, tmp_path / "brief", "-DNAME=work_of_two", "-DSECONDS=0.04", "-static", "-g0")
    runs = "mount --bind brief one; for _ in $(seq 12); do ./one; sleep 0.2; done"

    assert "one" not in names_in_run(f"sleep 2; unshare --mount sh -c '{runs}'")


def test_a_file_in_perfs_cache_does_not_name_another_with_its_build_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    subprocess.run(["perf", "buildid-cache", "--add", "two"], check=True)

    assert names_in_run("./one") == {"one"}


def test_the_perf_map_of_an_earlier_process_is_ignored() -> None:
    with processes(["sleep", "60"]) as (process,):
        (path := Path(f"/tmp/perf-{process.pid}.map")).write_text("1000 100 earlier\n")
        assert has_perf_map(process.pid)

        os.utime(path, (1, 1))

        assert not has_perf_map(process.pid)


def test_aliases_differ_and_lead_to_the_same_file(tmp_path: Path) -> None:
    (path := tmp_path / ".hidden").touch()

    aliases = {alias(str(path), number) for number in range(50)}

    assert len(aliases) == 50 and all(map(path.samefile, aliases))
    assert set(map(without_alias, aliases)) == {str(path)}
