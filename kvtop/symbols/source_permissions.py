"""Remembers which processes have named each source file, and so with whose rights it is read.

The process in whose stack a name appears need not be the one that supplied it: forks share caches
of their code, functions are looked up by name, and a run keeps one text for each path. Whoever
takes a file's name from a process's memory or program therefore notes it here. `read_source` shows
a file only if all of those processes may read it.

A brief fork has often exited before kvtop could see who it was, and counts as nobody. So that this
does not hide all of a private script, such names are kept apart: they withhold the whole file, but
not the single lines that other processes are known to have named themselves.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from functools import cache

from kvtop.linux import gateway
from kvtop.linux.credentials import NOBODY
from kvtop.linux.gateway import TargetContext
from kvtop.model.profile.frames import Frame

_MAX_FILES = 20_000
_MAX_CONTEXTS_PER_FILE = 8
"""A service has two or three, such as its master's and its workers'."""
_MAX_NAMES_FROM_UNKNOWN = 20_000
_ANYBODY = frozenset([TargetContext(NOBODY)])
"""Stands for those that a limit has left out, and for unknown ones."""


def is_unknown(context: TargetContext) -> bool:
    """Return whether the gateway cannot tell who a process was."""
    return context.credentials == NOBODY


class NamedFiles:
    """The processes that have named each file. It may be used from any thread."""

    def __init__(self) -> None:
        self._contexts: dict[str, frozenset[TargetContext]] = {}
        self._from_unknown: set[tuple[str, str | None]] = set()
        """Paths that unknown processes have named, with None, and with each shared function."""
        self._lock = threading.Lock()

    def note(self, names: Iterable[tuple[int, str]]) -> None:
        """Take PIDs with the paths that they have just supplied.

        Each counts as what it is now, which is never more than it was when it supplied the path.
        """
        context_of = cache(gateway.context_of)
        for pid, path in names:
            if path.startswith("/"):
                self.add(path, context_of(pid))

    def note_frames(self, frames: Iterable[tuple[int, Frame]], are_shared: bool = False) -> None:
        """Like `note`, for frames in a process's stack.

        If they ``are_shared``, their functions may appear in the stacks of other processes too.
        """
        context_of = cache(gateway.context_of)
        for pid, frame in frames:
            if not frame.file.startswith("/"):
                continue
            if is_unknown(context_of(pid)) and len(self._from_unknown) < _MAX_NAMES_FROM_UNKNOWN:
                self._from_unknown.add((frame.file, None))
                if are_shared:
                    self._from_unknown.add((frame.file, frame.symbol))
            else:
                self.add(frame.file, context_of(pid))

    def may_be_from_unknown(self, frame: Frame) -> bool:
        """Return whether an unknown process has shared a function of this name and file."""
        return (frame.file, frame.symbol) in self._from_unknown

    def named_by(self, path: str) -> frozenset[TargetContext]:
        """Return the contexts of all processes that have named a file."""
        known = self.named_by_known(path)
        return known | _ANYBODY if (path, None) in self._from_unknown else known

    def named_by_known(self, path: str) -> frozenset[TargetContext]:
        """Like `named_by`, without the unknown processes of `note_frames`."""
        is_full = len(self._contexts) >= _MAX_FILES
        return self._contexts.get(path, _ANYBODY if is_full else frozenset())

    def add(self, path: str, context: TargetContext) -> None:
        """Like `note`, for one absolute path, and a process that may have exited long ago."""
        with self._lock:
            known = self.named_by_known(path)
            if context in known:
                return
            if path in self._contexts or len(self._contexts) < _MAX_FILES:
                has_room = len(known) < _MAX_CONTEXTS_PER_FILE
                self._contexts[path] = known | ({context} if has_room else _ANYBODY)


NAMED_FILES = NamedFiles()
"""Of the targets and of the servers that they call."""
