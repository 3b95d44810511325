"""Remembers which processes have named each source file, and so with whose rights it is read.

The process in whose stack a name appears need not be the one that supplied it: forks share caches
of their code, functions are looked up by name, and a run keeps one text for each path. Whoever
takes a file's name from a process's memory or program therefore notes it here. `read_source` shows
a file only if all of those processes may read it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from functools import cache

from kvtop.linux import gateway
from kvtop.linux.credentials import NOBODY
from kvtop.linux.gateway import TargetContext

_MAX_FILES = 20_000
_MAX_CONTEXTS_PER_FILE = 8
"""A service has two or three: its master's, its workers', and that of a child that has exited."""
_ANYBODY = frozenset([TargetContext(NOBODY)])
"""Stands for those that a limit has left out."""


class NamedFiles:
    """The processes that have named each file. It may be used from any thread."""

    def __init__(self) -> None:
        self._contexts: dict[str, frozenset[TargetContext]] = {}
        self._lock = threading.Lock()

    def note(self, names: Iterable[tuple[int, str]]) -> None:
        """Take PIDs with the paths that they have just supplied.

        Each counts as what it is now, which is never more than it was when it supplied the path.
        """
        context_of = cache(gateway.context_of)
        for pid, path in names:
            if path.startswith("/"):
                self._add(path, context_of(pid))

    def named_by(self, path: str) -> frozenset[TargetContext]:
        """Return the contexts of all processes that have named a file."""
        is_full = len(self._contexts) >= _MAX_FILES
        return self._contexts.get(path, _ANYBODY if is_full else frozenset())

    def _add(self, path: str, context: TargetContext) -> None:
        with self._lock:
            known = self.named_by(path)
            if context in known:
                return
            if path in self._contexts or len(self._contexts) < _MAX_FILES:
                has_room = len(known) < _MAX_CONTEXTS_PER_FILE
                self._contexts[path] = known | ({context} if has_room else _ANYBODY)


NAMED_FILES = NamedFiles()
"""Of the targets and of the servers that they call."""
