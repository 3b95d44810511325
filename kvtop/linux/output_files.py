"""Creates every file and directory that kvtop writes for its user.

kvtop often runs as root in a directory that another user can write to. These rules keep that user
from redirecting or reading the output:

- A path is resolved one component at a time, relative to an open directory, and the kernel never
  follows a symlink for us. Swapping a component after it was checked has no effect.
- A symlink, FIFO or device is used only if no other user can have put it there.
- A file that the user named is replaced atomically, once its new content is complete. Any other
  file is created with O_EXCL. (`kvtop.cli.file_guard` decides which files a user may name.)
- Files have mode 600 and directories 700: profiles, recordings and reports can all hold secrets.
- Under sudo, new files belong to the invoking user, except in root's own directories. That user's
  symlinks are followed only to places where they can write without sudo.

All functions raise OSError. Its subclass `UnsafePathError` means that a rule refused the path.
"""

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct

ROOT_STATE_DIRECTORY = Path("/var/lib/kvtop")
"""The default directory for ``kvtop watch`` when it runs as root. Its files stay owned by root
under sudo, because a system service may record there too.
"""
_FILE_MODE = 0o600
_DIRECTORY_MODE = 0o700
_MAX_SYMLINKS = 40  # the kernel's limit for one path (path_resolution(7))
_MAX_UID = 2**32 - 2  # one higher means "leave unchanged" to chown(2)
_OPEN_WITHOUT_FOLLOWING = os.O_PATH | os.O_NOFOLLOW


class UnsafePathError(PermissionError):
    """Another user could redirect or read the output. ``strerror`` has the reason and the fix."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(errno.EACCES, reason, str(path))


class User(Struct, frozen=True):
    """The user and group that own a file."""

    uid: int
    gid: int


def invoking_user() -> User | None:
    """Return the user who started kvtop through sudo, or None if there is none."""
    if os.geteuid() != 0:
        return None
    try:
        user = User(int(os.environ["SUDO_UID"]), int(os.environ["SUDO_GID"]))
    except KeyError, ValueError:
        return None
    if not 0 < user.uid <= _MAX_UID:
        return None
    if not 0 <= user.gid <= _MAX_UID:
        return None
    return user


# --- Files that the user named -------------------------------------------------------------------


def write_file(path: Path, data: bytes, *, make_parents: bool = False) -> None:
    """Replace a file atomically, or write to a pipe, a terminal or an inherited descriptor."""
    with _resolve(path, make_parents=make_parents) as location:
        if location.is_stream:
            with os.fdopen(_open_stream(location), "wb") as stream:
                stream.write(data)
            return
        with _replacement(location) as file:
            file.write(data)


@contextmanager
def replace_durably(path: Path) -> Iterator[BinaryIO]:
    """Yield a file to write. When the block ends, it is synced and atomically replaces ``path``."""
    with _resolve(path) as location:
        if location.is_stream:
            raise OSError(errno.EINVAL, "it is not a regular file", str(path))
        with _replacement(location) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        with _closing(os.open(".", os.O_RDONLY, dir_fd=location.directory)) as directory:
            os.fsync(directory)


def is_stream(path: Path) -> bool:
    """Return whether a path is a pipe, a terminal or an inherited descriptor. Never raises."""
    with suppress(OSError), _resolve(path) as location:
        return location.is_stream
    return False


def read_start(path: Path, size: int) -> bytes:
    """Return the first bytes of the regular file that writing to ``path`` would change."""
    with _resolve(path) as location, os.fdopen(_open_regular(location, os.O_RDONLY), "rb") as file:
        return file.read(size)


def check_can_replace(path: Path) -> None:
    """Raise OSError if `open_replacement` could not create the file. Nothing is changed."""
    with _resolve(path) as location:
        if location.entry is not None:
            _check_regular(location.entry, path)
        os.close(_create_unnamed(location.directory))


def open_replacement(path: Path, data: bytes) -> int:
    """Atomically replace a file with ``data``, and return a descriptor for writing more."""
    with _resolve(path) as location, _replacement(location) as file:
        file.write(data)
        file.flush()
        return os.dup(file.fileno())


def open_for_append(path: Path, *, make_parents: bool = False) -> int:
    """Return a descriptor that appends to a log, which is created if it does not exist."""
    with _resolve(path, make_parents=make_parents) as location:
        if location.is_stream:
            return _open_stream(location)
        if location.entry is None:
            return _create_for_user(location)
        if _others_can_replace_entries(location.directory):
            _check_unreadable_for_others(location.entry, path)
        return _open_own_file(location, os.O_WRONLY | os.O_APPEND)


def check_room(path: Path, size: int) -> None:
    """Raise OSError unless ``size`` bytes can be written beside ``path``.

    This writes a temporary file, because statvfs(3) ignores quotas. The parent directories need not
    exist.
    """
    while path.parent != path and not os.path.lexists(path.parent):
        path = path.parent
    with (
        _resolve(path, follow_last=False) as location,
        os.fdopen(_create_unnamed(location.directory), "wb") as file,
    ):
        file.write(os.urandom(size))  # A file system may compress zeros to nothing.


def _check_unreadable_for_others(entry: os.stat_result, path: Path) -> None:
    """Refuse an existing log that other users can read.

    If other users can modify the directory, they could have renamed any of our files to the log's
    name.
    """
    if entry.st_mode & (stat.S_IRGRP | stat.S_IROTH):
        raise UnsafePathError(path, "other users can read it; run chmod 600 on it, or remove it")


# --- Files that kvtop names ----------------------------------------------------------------------


def unused_path(stem: Path, suffix: str) -> Path:
    """Return ``stem`` + ``suffix``, with a number between them if that name is taken."""
    path = Path(f"{stem}{suffix}")
    number = 2
    while os.path.lexists(path):
        path = Path(f"{stem}_{number}{suffix}")
        number += 1
    return path


def create_file(path: Path) -> int:
    """Create a file and its parents; return a descriptor that appends to it.

    Raises FileExistsError if anything has that name, even a dangling symlink.
    """
    with _resolve(path, make_parents=True, follow_last=False) as location:
        return _create_for_user(location)


def write_new_file(path: Path, data: bytes) -> None:
    """Create a new file with this content, as `create_file` does. Remove it if writing fails."""
    with _resolve(path, make_parents=True, follow_last=False) as location:
        descriptor = _create_for_user(location)
        with (
            _removed_on_failure(location.directory, location.name),
            os.fdopen(descriptor, "wb") as file,
        ):
            file.write(data)


class OutputDirectory:
    """An open directory in which to create files. It stays valid even if its path is replaced."""

    def __init__(self, descriptor: int, path: Path) -> None:
        self._descriptor = descriptor
        self.path = path
        """The absolute path that the directory had when it was opened."""

    @property
    def stable_path(self) -> Path:
        """A path by which child processes reach this very directory while it is open."""
        return Path(f"/proc/{os.getpid()}/fd/{self._descriptor}")

    @contextmanager
    def new_file(self, name: str) -> Iterator[BinaryIO]:
        """Yield a new file, which is removed again if the block fails.

        Raises FileExistsError if anything has that name.
        """
        descriptor = _create(self._descriptor, name)
        with _removed_on_failure(self._descriptor, name), os.fdopen(descriptor, "wb") as file:
            _hand_over(descriptor, self._descriptor, name)
            yield file

    @contextmanager
    def subdirectory(self, name: str) -> Iterator[OutputDirectory]:
        """Yield a directory in this one, which is created if it does not exist."""
        with suppress(FileExistsError):
            _make_directory(self._descriptor, name)
        with _closing(_open_directory(self._descriptor, name)) as descriptor:
            yield OutputDirectory(descriptor, self.path / name)


@contextmanager
def new_directory(path: Path) -> Iterator[OutputDirectory]:
    """Create a directory and its parents. Raises FileExistsError if anything has that name.

    The directory is removed again if it is still empty when the block ends.
    """
    with _resolve(path, make_parents=True, follow_last=False) as location:
        _make_directory(location.directory, location.name)
        try:
            with _closing(_open_directory(location.directory, location.name)) as descriptor:
                yield OutputDirectory(descriptor, path.absolute())
        finally:
            with suppress(OSError):
                os.rmdir(location.name, dir_fd=location.directory)


@contextmanager
def existing_directory(path: Path) -> Iterator[OutputDirectory]:
    """Open a directory to create files in."""
    with _closing(_Resolver(path).open_directory()) as descriptor:
        yield OutputDirectory(descriptor, path.absolute())


# --- Files of earlier runs -----------------------------------------------------------------------


def open_own_file(path: Path) -> BinaryIO:
    """Open an earlier output for reading. Refuse hard links and other users' files."""
    with _resolve(path) as location:
        return os.fdopen(_open_own_file(location, os.O_RDONLY), "rb")


def rename_file(path: Path, new_name: str) -> None:
    """Rename a file within its directory, overwriting any file called ``new_name``."""
    with _resolve(path, follow_last=False) as location:
        directory = location.directory
        os.rename(location.name, new_name, src_dir_fd=directory, dst_dir_fd=directory)


def remove_file(path: Path) -> None:
    """Remove a file if it exists. A symlink is removed itself, not its target."""
    with suppress(FileNotFoundError), _resolve(path, follow_last=False) as location:
        os.unlink(location.name, dir_fd=location.directory)


# --- Directories that are used by path -----------------------------------------------------------


def prepare_data_directory(path: Path, contents: Sequence[str] = (), *, hand_over: bool) -> None:
    """Create a directory with its parents. As root, refuse it if another user can change it.

    This is for directories whose files are opened by path later, such as the data of the store.
    That is safe only if no other user controls the directory or its ancestors. Entries that match a
    glob pattern in ``contents`` are checked too, recursively. With ``hand_over``, new directories
    belong to the invoking user under sudo.
    """
    is_root = os.geteuid() == 0
    resolver = _Resolver(path.absolute(), make_parents=True, exclusive=is_root, hand_over=hand_over)
    with _closing(resolver.open_directory()) as directory:
        if is_root:
            _check_exclusive_tree(directory, path, contents, visited=set())


def _check_exclusive_tree(
    directory: int, path: Path, patterns: Sequence[str], visited: set[tuple[int, int]]
) -> None:
    status = os.fstat(directory)
    if (status.st_dev, status.st_ino) in visited:
        return
    visited.add((status.st_dev, status.st_ino))
    if _others_can_add_entries(directory):
        raise _shared_directory_error(path, path)
    for name in _list_directory(directory):
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            _check_exclusive_entry(path / name, visited)


def _check_exclusive_entry(path: Path, visited: set[tuple[int, int]]) -> None:
    with _Resolver(path.absolute(), exclusive=True).locate() as location:
        if location.entry is None:
            return
        if not _is_trusted(location.entry.st_uid):
            raise _shared_directory_error(path, path)
        if stat.S_ISDIR(location.entry.st_mode):
            with _closing(_open_directory(location.directory, location.name)) as directory:
                _check_exclusive_tree(directory, path, ("*",), visited)


def _shared_directory_error(path: Path, shared: Path) -> UnsafePathError:
    reason = f"another user can change {shared}; choose a directory that only you can write to"
    return UnsafePathError(path, reason)


# --- Path resolution -----------------------------------------------------------------------------


class _PathEnd(Struct, frozen=True):
    """A resolved path: the open parent directory and the name of the last component."""

    path: Path
    directory: int
    name: str
    entry: os.stat_result | None
    inherited: int | None = None
    """The descriptor that a path such as /dev/stdout or /dev/fd/63 stands for."""

    @property
    def is_stream(self) -> bool:
        if self.inherited is not None:
            return True
        return self.entry is not None and _is_stream(self.entry)


class _Resolver:
    """Resolves one path as the kernel would, but checks each symlink before it follows it."""

    def __init__(
        self,
        path: Path,
        *,
        make_parents: bool = False,
        exclusive: bool = False,
        hand_over: bool = True,
    ) -> None:
        """Prepare to resolve ``path``.

        With ``exclusive``, the path is refused if another user can replace any of its directories.
        """
        self._path = path
        self._make_parents = make_parents
        self._exclusive = exclusive
        self._hand_over = hand_over
        self._remaining = list(reversed(path.parts))
        self._directory = -1
        self._directory_path = Path()
        self._symlinks = 0
        self._link_owner: User | None = None
        """The user who ran sudo, set once a symlink that they control has been followed."""

    @contextmanager
    def locate(self, follow_last: bool = True) -> Iterator[_PathEnd]:
        # An absolute path must work even if this user cannot access the working directory.
        self._directory = os.open(self._path.anchor or ".", os.O_PATH | os.O_DIRECTORY)
        try:
            yield self._walk(follow_last)
        finally:
            os.close(self._directory)

    def open_directory(self) -> int:
        self._remaining.insert(0, ".")
        with self.locate() as location:
            return os.dup(location.directory)

    def _walk(self, follow_last: bool) -> _PathEnd:
        while self._remaining:
            name = self._remaining.pop()
            if self._remaining:
                self._enter(name)
            elif (location := self._inspect_last(name, follow_last)) is not None:
                return location
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(self._path))

    def _enter(self, name: str) -> None:
        with _closing(self._open_or_make(name)) as descriptor:
            entry = os.fstat(descriptor)
            if stat.S_ISLNK(entry.st_mode):
                self._follow(descriptor, name)
                return
            if not stat.S_ISDIR(entry.st_mode):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(self._path))
            self._directory_path /= name
            os.dup2(descriptor, self._directory, inheritable=False)
        self._check_exclusive()

    def _open_or_make(self, name: str) -> int:
        try:
            return os.open(name, _OPEN_WITHOUT_FOLLOWING, dir_fd=self._directory)
        except FileNotFoundError:
            if not self._make_parents:
                raise
        self._check_link_owner_may_write(None)
        with suppress(FileExistsError):
            _make_directory(self._directory, name, hand_over=self._hand_over)
        return os.open(name, _OPEN_WITHOUT_FOLLOWING, dir_fd=self._directory)

    def _inspect_last(self, name: str, follow: bool) -> _PathEnd | None:
        try:
            descriptor = os.open(name, _OPEN_WITHOUT_FOLLOWING, dir_fd=self._directory)
        except FileNotFoundError:
            self._check_link_owner_may_write(None)
            return _PathEnd(self._path, self._directory, name, None)
        with _closing(descriptor):
            entry = os.fstat(descriptor)
            if follow and stat.S_ISLNK(entry.st_mode):
                if _is_same_file(self._directory, "/proc/self/fd"):
                    return _PathEnd(self._path, self._directory, name, entry, int(name))
                self._follow(descriptor, name)
                return None
        self._check_link_owner_may_write(entry)
        return _PathEnd(self._path, self._directory, name, entry)

    def _follow(self, link: int, name: str) -> None:
        entry = os.fstat(link)
        shown = self._directory_path / name
        if _may_be_planted(entry, self._directory):
            reason = (
                f"{shown} is a symlink that another user could have planted; "
                "remove it, or name its target"
            )
            raise UnsafePathError(self._path, reason)
        if _is_link_into_process(entry, self._directory):
            reason = f"{shown} leads wherever that process chooses; name a path outside /proc"
            raise UnsafePathError(self._path, reason)
        self._symlinks += 1
        if self._symlinks > _MAX_SYMLINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(self._path))
        user = invoking_user()
        # The owner of the directory can rename any link in it, even one of root's.
        if user is not None and user.uid in (entry.st_uid, os.fstat(self._directory).st_uid):
            self._link_owner = user
        target = Path(os.readlink("", dir_fd=link))
        self._remaining.extend(reversed(target.parts))

    def _check_exclusive(self) -> None:
        if self._exclusive and _others_can_replace_entries(self._directory):
            raise _shared_directory_error(self._path, self._directory_path)

    def _check_link_owner_may_write(self, entry: os.stat_result | None) -> None:
        if self._link_owner is None:
            return
        if not _may_write(self._link_owner, entry or os.fstat(self._directory)):
            reason = (
                "a symlink of yours leads to a place where only sudo lets you write; "
                "name its target instead"
            )
            raise UnsafePathError(self._path, reason)


@contextmanager
def _resolve(
    path: Path, *, make_parents: bool = False, follow_last: bool = True
) -> Iterator[_PathEnd]:
    try:
        with _Resolver(path, make_parents=make_parents).locate(follow_last) as location:
            yield location
    except OSError as error:
        if error.filename is not None:
            error.filename = str(path)
        raise


def _is_link_into_process(link: os.stat_result, directory: int) -> bool:
    """Return whether a symlink is a procfs magic link, such as /proc/PID/root."""
    try:
        is_in_procfs = link.st_dev == Path("/proc/self").lstat().st_dev
    except OSError:
        return False
    return is_in_procfs and not _is_same_file(directory, "/proc")


def _is_same_file(descriptor: int, path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), Path(path).stat())
    except OSError:
        return False


# --- Who can change what -------------------------------------------------------------------------


def _is_trusted(uid: int) -> bool:
    # In a user namespace the real root has another number, but it still owns "/".
    if uid in (0, os.geteuid(), Path("/").stat().st_uid):
        return True
    user = invoking_user()
    return user is not None and uid == user.uid


def _may_be_planted(entry: os.stat_result, directory: int) -> bool:
    """Return whether another user can have created, renamed or hard-linked this entry."""
    if _others_can_replace_entries(directory):
        return True
    if not _others_can_add_entries(directory):
        # Only root creates devices; a terminal keeps its first owner after su.
        return not (stat.S_ISCHR(entry.st_mode) or _is_trusted(entry.st_uid))
    return entry.st_nlink > 1 or not _is_trusted(entry.st_uid)


def _others_can_replace_entries(directory: int) -> bool:
    status = os.fstat(directory)
    if not _is_trusted(status.st_uid):
        return True
    if status.st_mode & stat.S_ISVTX:  # as in /tmp, users can rename only their own entries
        return False
    return _others_can_add_entries(directory)


def _others_can_add_entries(directory: int) -> bool:
    status = os.fstat(directory)
    if not _is_trusted(status.st_uid):
        return True
    if status.st_mode & stat.S_IWOTH:
        return True
    if not status.st_mode & stat.S_IWGRP:
        return False
    # With an access control list, the group bits also stand for the users that it names (acl(5)).
    return _has_acl(directory) or not _is_private_group(status.st_gid)


def _has_acl(directory: int) -> bool:
    try:
        return "system.posix_acl_access" in os.listxattr(f"/proc/self/fd/{directory}")
    except OSError:
        return False


def _is_private_group(gid: int) -> bool:
    """Return whether this is the personal group of a trusted user, as used with umask 002."""
    try:
        group = grp.getgrgid(gid)
        user = pwd.getpwnam(group.gr_name)
    except KeyError:
        return False
    if user.pw_gid != gid:
        return False
    return _is_trusted(user.pw_uid) and set(group.gr_mem) <= {user.pw_name}


def _may_write(user: User, status: os.stat_result) -> bool:
    if status.st_uid == user.uid:
        return True
    if status.st_gid in _groups_of(user):
        return bool(status.st_mode & stat.S_IWGRP)
    return bool(status.st_mode & stat.S_IWOTH)


def _groups_of(user: User) -> list[int]:
    try:
        return os.getgrouplist(pwd.getpwuid(user.uid).pw_name, user.gid)
    except KeyError:
        return [user.gid]


def _is_stream(entry: os.stat_result) -> bool:
    return stat.S_ISFIFO(entry.st_mode) or stat.S_ISCHR(entry.st_mode)


# --- Ownership under sudo ------------------------------------------------------------------------


def _hand_over(descriptor: int, directory: int, name: str) -> None:
    """Under sudo, chown a new file to the invoking user, unless its path is reserved for root."""
    user = invoking_user()
    if user is None:
        return
    with suppress(OSError):  # FAT has no owners, and NFS may not let root change them.
        if not _is_reserved_for_root(directory, name):
            os.fchown(descriptor, user.uid, user.gid)


def _is_reserved_for_root(directory: int, name: str) -> bool:
    """Return whether a path is in root's home, root's state directory, or a root-only directory.

    Files there must stay owned by root, because a user's files would mislead root later.
    """
    status = os.fstat(directory)
    is_closed = not status.st_mode & (stat.S_IXGRP | stat.S_IXOTH)
    if status.st_uid == 0 and is_closed:
        return True
    path = Path(f"/proc/self/fd/{directory}").readlink() / name
    return path.is_relative_to(ROOT_STATE_DIRECTORY) or path.is_relative_to(_home_of_root())


def _home_of_root() -> Path:
    with suppress(KeyError):
        home = Path(pwd.getpwuid(0).pw_dir).resolve()
        if home != Path("/"):
            return home
    return Path("/root")


def _replaces_file_of_root(location: _PathEnd) -> bool:
    """Return whether root owns both the existing file and its directory.

    The replacement must then stay owned by root too.
    """
    if location.entry is None:
        return False
    return location.entry.st_uid == 0 and os.fstat(location.directory).st_uid == 0


# --- System calls --------------------------------------------------------------------------------


@contextmanager
def _closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _create(directory: int, name: str, flags: int = 0) -> int:
    flags |= os.O_WRONLY | os.O_CREAT | os.O_EXCL
    return os.open(name, flags, _FILE_MODE, dir_fd=directory)


def _create_unnamed(directory: int) -> int:
    temporary = _temporary_name()  # Not every file system has O_TMPFILE.
    descriptor = _create(directory, temporary)
    os.unlink(temporary, dir_fd=directory)
    return descriptor


def _create_for_user(location: _PathEnd) -> int:
    descriptor = _create(location.directory, location.name, os.O_APPEND)
    _hand_over(descriptor, location.directory, location.name)
    return descriptor


def _open_directory(parent: int, name: str) -> int:
    return os.open(name, _OPEN_WITHOUT_FOLLOWING | os.O_DIRECTORY, dir_fd=parent)


def _list_directory(directory: int) -> list[str]:
    with _closing(os.open(".", os.O_RDONLY, dir_fd=directory)) as readable:
        return os.listdir(readable)  # noqa: PTH208 (pathlib takes no descriptor)


def _make_directory(parent: int, name: str, hand_over: bool = True) -> None:
    os.mkdir(name, _DIRECTORY_MODE, dir_fd=parent)
    if not hand_over or invoking_user() is None:
        return
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
    with _closing(os.open(name, flags, dir_fd=parent)) as directory:
        # mkdir returns no descriptor, so another directory may have taken the name since.
        if os.fstat(directory).st_uid == 0 and not _list_directory(directory):
            _hand_over(directory, parent, name)


def _temporary_name() -> str:
    return f".kvtop-{os.urandom(8).hex()}"


@contextmanager
def _replacement(location: _PathEnd) -> Iterator[BinaryIO]:
    if location.entry is not None:
        _check_regular(location.entry, location.path)
    directory = location.directory
    temporary = _temporary_name()
    descriptor = _create(directory, temporary)
    with _removed_on_failure(directory, temporary):
        with os.fdopen(descriptor, "wb") as file:
            if not _replaces_file_of_root(location):
                _hand_over(descriptor, directory, location.name)
            yield file
        os.rename(temporary, location.name, src_dir_fd=directory, dst_dir_fd=directory)


@contextmanager
def _removed_on_failure(directory: int, name: str) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with suppress(OSError):
            os.unlink(name, dir_fd=directory)
        raise


def _open_stream(location: _PathEnd) -> int:
    if location.inherited is not None:
        # Reopening the file would fail for a socket, and would lose the position in a file.
        return os.dup(location.inherited)
    assert location.entry is not None
    if _may_be_planted(location.entry, location.directory):
        reason = "it is a FIFO or device that another user could have planted; choose another name"
        raise UnsafePathError(location.path, reason)
    return _open_unchanged(location, os.O_WRONLY)


def _open_own_file(location: _PathEnd, flags: int) -> int:
    entry = _regular_entry(location)
    if not _is_trusted(entry.st_uid):
        raise UnsafePathError(location.path, "it belongs to another user; choose another name")
    if entry.st_nlink > 1:
        raise UnsafePathError(location.path, "it is a hard link; choose another name")
    return _open_regular(location, flags)


def _open_regular(location: _PathEnd, flags: int) -> int:
    _regular_entry(location)
    # O_NONBLOCK: a FIFO that takes its place at this moment must not block kvtop.
    descriptor = _open_unchanged(location, flags | os.O_NONBLOCK)
    os.set_blocking(descriptor, True)
    return descriptor


def _regular_entry(location: _PathEnd) -> os.stat_result:
    if location.entry is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(location.path))
    _check_regular(location.entry, location.path)
    return location.entry


def _open_unchanged(location: _PathEnd, flags: int) -> int:
    assert location.entry is not None
    flags |= os.O_NOFOLLOW | os.O_NOCTTY
    descriptor = os.open(location.name, flags, dir_fd=location.directory)
    if _identity(os.fstat(descriptor)) != _identity(location.entry):
        os.close(descriptor)
        raise UnsafePathError(location.path, "it was replaced while kvtop opened it; try again")
    return descriptor


def _identity(status: os.stat_result) -> tuple[int, ...]:
    """Return a file's (device, inode, owner, mode). The last two help to detect a reused inode."""
    return status.st_dev, status.st_ino, status.st_uid, status.st_mode


def _check_regular(entry: os.stat_result, path: Path) -> None:
    if stat.S_ISDIR(entry.st_mode):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    if not stat.S_ISREG(entry.st_mode):
        raise OSError(errno.EINVAL, "it is not a regular file", str(path))
