"""Finding and measuring the disks that members write to."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.collectors.cluster.disk_space import DiskSpaceCollector
from kvtop.linux import disk_space
from kvtop.linux.disk_space import read_space, written_mounts
from kvtop.model.events import NodeDisks
from kvtop.session import make_session
from tests.collectors.cluster.stores import FakeMember, describe
from tests.collectors.helpers import collect, of_kind, processes, read_line, until
from tests.factories.session import config
from tests.faults.helpers import started

pytestmark = pytest.mark.live
SIZE = 1 << 20
HOLDER = "import sys; file = open(*sys.argv[1:]); print(flush=True); sys.stdin.read()"


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a small file system. Unmounting it fails if a descriptor has been left open."""
    path = tmp_path / "a b"
    path.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={SIZE}", "none", str(path)]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("needs the right to mount")
    (path / "wal").touch()
    yield path
    subprocess.run(["umount", path], check=True)


def own_paths() -> list[str]:
    return [mount.path for mount in written_mounts(os.getpid())]


@pytest.mark.parametrize("container", [[], ["unshare", "--mount"]])
async def test_the_disk_of_a_member_is_measured_after_its_exit(
    disk: Path, container: list[str]
) -> None:
    with processes([*container, sys.executable, "-c", HOLDER, str(disk / "wal"), "w"]) as (member,):
        read_line(member)
        members = {member.pid: "n0"}
        collector = DiskSpaceCollector(lambda: members)
        await collect(collector, bool)
    members.clear()
    (disk / "wal").write_bytes(bytes(SIZE))

    newest = of_kind(await collect(collector, lambda events: len(events) > 1), NodeDisks)[-1]

    assert (SIZE, 0) in [(space.total_bytes, space.available_bytes) for space in newest.disks]


@pytest.mark.parametrize(("mode", "is_found"), [("r", False), ("r+", True), ("a", True)])
def test_only_a_disk_that_is_written_counts(disk: Path, mode: str, is_found: bool) -> None:
    with (disk / "wal").open(mode):
        assert (str(disk) in own_paths()) == is_found


def test_a_file_system_that_is_not_local_is_left_alone(
    disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "_LOCAL_TYPES", disk_space._LOCAL_TYPES - {"tmpfs"})
    with (disk / "wal").open("w"):
        assert str(disk) not in own_paths()


def test_a_path_that_now_leads_to_another_mount_is_not_measured() -> None:
    assert read_space(disk_space.Mount(1 << 40, b"8:1", "/", is_local=True)) is None


async def test_a_session_measures_the_disks_of_a_running_cluster(tmp_path: Path) -> None:
    with FakeMember(tmp_path, "a", role="leader") as member:
        options = config("--cluster", str(describe(tmp_path).path), "--attach", str(member.pid))
        session = make_session(options)
        async with started(session):
            await until(lambda: "a" in session.state.cluster.disks)
