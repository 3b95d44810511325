"""The writer of output files, as one user sees it. Attacks on it are in tests/security."""

from __future__ import annotations

import os
import socket
import stat
import threading
from pathlib import Path

import pytest

from kvtop.linux import output_files
from kvtop.linux.output_files import (
    User,
    create_file,
    invoking_user,
    new_directory,
    open_for_append,
    remove_file,
    unused_path,
    write_file,
    write_new_file,
)
from tests.machine import on_machine


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_file_is_replaced_and_nothing_is_left_beside_it(tmp_path: Path) -> None:
    path = tmp_path / "out.svg"
    write_file(path, b"one")
    held = path.open("rb")
    write_file(path, b"two")
    # Whoever had the old file open still reads the whole of it: it was not written into.
    assert held.read() == b"one"
    held.close()
    assert path.read_bytes() == b"two"
    assert [p.name for p in tmp_path.iterdir()] == ["out.svg"]


def test_a_link_stays_a_link(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("file")
    write_file(tmp_path / "link", b"data")
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "file").read_bytes() == b"data"


@pytest.mark.live
def test_a_failed_write_leaves_the_old_file() -> None:
    def write() -> None:
        path = Path("/mnt/out")
        path.write_bytes(b"old")
        with pytest.raises(OSError, match="No space"):
            write_file(path, bytes(2 << 20))
        assert path.read_bytes() == b"old"
        assert [p.name for p in path.parent.iterdir()] == ["out"]

    on_machine({"/mnt": None}, write)


def test_a_pipe_is_written_to(tmp_path: Path) -> None:
    path = tmp_path / "pipe"
    os.mkfifo(path)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(path.read_bytes()))
    reader.start()
    write_file(path, b"data")
    reader.join(10)
    assert got == [b"data"]


def test_replacing_a_readable_file_makes_it_private(tmp_path: Path) -> None:
    path = tmp_path / "out.html"
    path.touch()
    path.chmod(0o644)

    write_file(path, b"data")

    assert mode(path) == 0o600


def test_new_files_and_their_parents_are_private(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b" / "file"

    write_new_file(path, b"data")

    assert [mode(made) for made in (path, path.parent, path.parent.parent)] == [0o600, 0o700, 0o700]


@pytest.mark.parametrize("target", ["real", "./real/../real", "{root}/real"])
def test_own_symlink_to_a_directory_is_followed(tmp_path: Path, target: str) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(target.format(root=tmp_path))

    write_file(tmp_path / "link" / "out", b"data")

    assert (tmp_path / "real" / "out").read_bytes() == b"data"


def test_dot_dot_after_a_symlink_means_the_parent_of_its_target(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "link").symlink_to("a/b")

    write_file(tmp_path / "link" / ".." / "out", b"data")

    assert (tmp_path / "a" / "out").exists()


def test_symlink_loop_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")

    with pytest.raises(OSError, match="Too many levels"):
        write_file(tmp_path / "loop", b"data")


@pytest.mark.parametrize("name", [".", "..", "/", "/tmp"])
def test_directory_is_not_replaced(name: str) -> None:
    with pytest.raises(IsADirectoryError):
        write_file(Path(name), b"data")


def test_error_names_the_whole_path(tmp_path: Path) -> None:
    path = tmp_path / "missing" / "out"

    with pytest.raises(FileNotFoundError) as raised:
        write_file(path, b"data")

    assert raised.value.filename == str(path)


def test_dev_null_stays_a_device() -> None:
    write_file(Path("/dev/null"), b"data")

    assert Path("/dev/null").is_char_device()


@pytest.mark.parametrize("directory", ["/dev/fd", "/proc/self/fd"])
def test_inherited_descriptor_is_written_to(directory: str) -> None:
    reader, writer = socket.socketpair()
    with reader, writer:
        write_file(Path(directory, str(writer.fileno())), b"data")

        assert reader.recv(10) == b"data"


def test_redirected_output_keeps_what_was_written_before(tmp_path: Path) -> None:
    with (tmp_path / "out").open("wb", buffering=0) as redirected:
        redirected.write(b"first ")

        write_file(Path(f"/dev/fd/{redirected.fileno()}"), b"second")

    assert (tmp_path / "out").read_bytes() == b"first second"


def test_link_into_the_files_of_a_process_is_refused(tmp_path: Path) -> None:
    with pytest.raises(output_files.UnsafePathError, match="outside /proc"):
        write_file(Path(f"/proc/self/root{tmp_path}/out"), b"data")


def test_generated_name_does_not_follow_even_an_own_symlink(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")

    with pytest.raises(FileExistsError):
        create_file(tmp_path / "link")

    assert not (tmp_path / "target").exists()


def test_dangling_symlink_counts_as_a_used_name(tmp_path: Path) -> None:
    (tmp_path / "out.svg").symlink_to("nowhere")

    assert unused_path(tmp_path / "out", ".svg") == tmp_path / "out_2.svg"


@pytest.mark.live
def test_failed_write_leaves_no_new_file() -> None:
    def write() -> list[Path]:
        with pytest.raises(OSError, match="No space"):
            write_new_file(Path("/mnt/out"), bytes(2 << 20))
        return list(Path("/mnt").iterdir())

    assert on_machine({"/mnt": None}, write) == []


@pytest.mark.live
def test_failed_write_leaves_neither_a_file_nor_an_empty_directory() -> None:
    def write() -> list[Path]:
        with (
            pytest.raises(OSError, match="No space"),
            new_directory(Path("/mnt/out")) as directory,
            directory.new_file("perf.svg") as file,
        ):
            file.write(bytes(2 << 20))
        return list(Path("/mnt").iterdir())

    assert on_machine({"/mnt": None}, write) == []


def test_log_is_appended_to(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes(b"first ")

    with os.fdopen(open_for_append(path), "wb") as log:
        log.write(b"second")

    assert path.read_bytes() == b"first second"


def test_removing_a_symlink_keeps_its_target(tmp_path: Path) -> None:
    (tmp_path / "target").touch()
    (tmp_path / "link").symlink_to("target")

    remove_file(tmp_path / "link")

    assert [path.name for path in tmp_path.iterdir()] == ["target"]


def test_open_directory_is_not_redirected_by_a_symlink_in_its_place(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    with new_directory(tmp_path / "out") as directory:
        (tmp_path / "out").rename(tmp_path / "moved")
        (tmp_path / "out").symlink_to("elsewhere")

        with directory.new_file("file") as file:
            file.write(b"data")

        assert (directory.stable_path / "file").samefile(tmp_path / "moved" / "file")
    assert not (tmp_path / "elsewhere" / "file").exists()


def test_no_descriptor_stays_open(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(".")
    before = set(Path("/proc/self/fd").iterdir())

    write_file(tmp_path / "link" / "out", b"data")
    with pytest.raises(NotADirectoryError):
        write_file(tmp_path / "link" / "out" / "below", b"data")

    assert set(Path("/proc/self/fd").iterdir()) <= before


@pytest.mark.parametrize(
    ("euid", "sudo_uid", "expected"),
    [
        (0, "1000", User(1000, 100)),
        (0, "0", None),
        (0, "-1", None),
        (0, "anna", None),
        (0, str(2**40), None),
        (999, "1000", None),
    ],
)
def test_invoking_user_is_read_only_by_root(
    monkeypatch: pytest.MonkeyPatch, euid: int, sudo_uid: str, expected: User | None
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: euid)
    monkeypatch.setenv("SUDO_UID", sudo_uid)
    monkeypatch.setenv("SUDO_GID", "100")

    assert invoking_user() == expected
