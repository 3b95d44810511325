"""Path resolution and file types in the gateway. tests/security has the cases that need root."""

from __future__ import annotations

import os
from collections.abc import Iterator
from io import FileIO
from pathlib import Path

import psutil
import pytest

from kvtop.linux import gateway
from kvtop.linux.gateway_worker import resolve_in_root
from tests.collectors.helpers import processes


@pytest.fixture
def root(tmp_path: Path) -> Iterator[int]:
    """Provide a root directory with /etc/passwd, next to a file that is outside of it."""
    (tmp_path / "root/etc").mkdir(parents=True)
    (tmp_path / "root/etc/passwd").write_text("inside")
    (tmp_path / "outside").write_text("outside")
    descriptor = os.open(tmp_path / "root", os.O_PATH)
    yield descriptor
    os.close(descriptor)


def resolved_text(root: int, path: str) -> str:
    handle = resolve_in_root(root, path)
    try:
        return Path(f"/proc/self/fd/{handle}").read_text()
    finally:
        os.close(handle)


@pytest.mark.live
@pytest.mark.parametrize("destination", ["/etc/passwd", "../../../../../etc/passwd", "./passwd"])
def test_symlinks_stay_inside_the_root(root: int, destination: str, tmp_path: Path) -> None:
    (tmp_path / "root/etc/link").symlink_to(destination)

    assert resolved_text(root, "/etc/link") == "inside"


def test_dot_dot_stays_inside_the_root(root: int) -> None:
    with pytest.raises(FileNotFoundError):
        resolved_text(root, "/etc/../../outside")


def test_symlink_loop_is_an_error(root: int, tmp_path: Path) -> None:
    (tmp_path / "root/loop").symlink_to("loop")

    with pytest.raises(OSError, match="symbolic links"):
        resolved_text(root, "/loop")


@pytest.mark.live
def test_endless_file_of_proc_is_empty() -> None:
    with FileIO(gateway.open_file(os.getpid(), "/proc/kallsyms", max_bytes=100)) as file:
        assert file.read() == b""


@pytest.mark.live
def test_fifo_is_not_opened(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")

    with pytest.raises(OSError, match="not a regular file"):
        gateway.open_file(os.getpid(), str(tmp_path / "fifo"), max_bytes=100)


@pytest.mark.live
def test_private_file_must_not_be_a_hard_link(tmp_path: Path) -> None:
    (tmp_path / "log").touch()
    (tmp_path / "map").hardlink_to(tmp_path / "log")

    with pytest.raises(PermissionError, match="hard link"):
        gateway.open_private_file(os.getpid(), str(tmp_path / "map"), max_bytes=100)


@pytest.mark.live
def test_files_of_a_command_can_be_read_after_it_has_exited(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text("text")
    with processes(["sleep", "60"]) as (command,):
        gateway.context_of(command.pid)

    with FileIO(gateway.open_file(command.pid, str(tmp_path / "app.py"), max_bytes=100)) as file:
        assert file.read() == b"text"


@pytest.mark.live
def test_worker_is_started_again_after_it_was_killed() -> None:
    os.close(gateway.open_file(os.getpid(), "/etc/passwd", max_bytes=1 << 20))
    (worker,) = map(psutil.Process, gateway.worker_pids())
    worker.kill()
    os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOWAIT)

    os.close(gateway.open_file(os.getpid(), "/etc/passwd", max_bytes=1 << 20))

    assert gateway.worker_pids() != (worker.pid,)
