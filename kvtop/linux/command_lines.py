"""Reads the command lines of many processes, although some of them may never answer.

A command line is in the memory of its process. Reading it waits for that process's mmap lock, and
for the file system behind the page. That is why ps hangs on a machine that is in trouble.
"""

from __future__ import annotations

from collections.abc import Iterable
from threading import Thread

from kvtop.linux.procfs import arguments

_PATIENCE_SECONDS = 1.0
"""A read takes microseconds, or milliseconds if the page is in swap."""
_MAX_STUCK = 16
"""Each holds a thread. While there are this many, no command line is read."""
_MAX_ARGUMENTS = 256
"""Even Java names its main class before this many options. A process may have 65,000."""


class CommandLineReader:
    """Reads in a thread, which it leaves behind if a read blocks."""

    def __init__(self) -> None:
        self.stuck: dict[int, Thread] = {}
        """The threads that are still waiting, by the PID that each waits for."""

    def read(self, pids: Iterable[int]) -> dict[int, list[str]]:
        """Return the first arguments of each process that answers."""
        self.stuck = {pid: thread for pid, thread in self.stuck.items() if thread.is_alive()}
        pending = [pid for pid in pids if pid not in self.stuck]
        commands: dict[int, list[str]] = {}
        while pending and len(self.stuck) < _MAX_STUCK:
            answers = self._read_until_stuck(pending)
            commands.update(zip(pending, answers, strict=False))
            pending = pending[len(answers) + 1 :]
        return commands

    def _read_until_stuck(self, pids: list[int]) -> list[list[str]]:
        answers: list[list[str]] = []

        def read_all() -> None:
            for pid in pids:
                answers.append(arguments(pid)[:_MAX_ARGUMENTS])  # noqa: PERF401 (shows progress)

        thread = Thread(target=read_all, name="command lines", daemon=True)
        thread.start()
        count = -1
        while count < len(answers) < len(pids):
            count = len(answers)
            thread.join(_PATIENCE_SECONDS)
        received = answers.copy()
        if len(received) < len(pids):
            self.stuck[pids[len(received)]] = thread
        return received
