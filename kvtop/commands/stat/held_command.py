"""Starts a command in two steps, so that perf can attach to its process before it runs.

perf could start the command itself, but it changes the command's environment, and does not pass on
a death by signal. The command gets kvtop's descriptors and process group, as under time(1).
"""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Sequence
from typing import NoReturn, Self

from kvtop.linux.reaper import Ending, Reaper, Usage, fork_from_reaper
from kvtop.targets.launching import (
    exec_error,
    find_program,
    original_lc_ctype,
    restore_inherited_state,
)

_EXEC_FAILED = 127
_MAX_MESSAGE_BYTES = 4096


class HeldCommand:
    """A process that executes a command once it is released. It never outlives kvtop."""

    def __init__(self, argv: Sequence[str], stdout_to_stderr: bool) -> None:
        """Fork the process. Raises AttachError if there is no such program."""
        self._argv = argv
        program, parent = find_program(argv[0]), os.getpid()
        gate, self._gate = os.pipe()
        self._messages, messages = os.pipe()
        reports, reporter = os.pipe()
        if not (keeper_pid := os.fork()):
            try:
                fork_from_reaper(parent, reporter)
                _prepare(stdout_to_stderr)
                _exec_when_released(program, argv, gate, messages)
            finally:
                os._exit(_EXEC_FAILED)
        for descriptor in gate, messages, reporter:
            os.close(descriptor)
        self.reaper = Reaper(keeper_pid, reports)
        self.pid = self.reaper.command_pid
        self.usage_before = Usage.decode(self._read_message())
        """What the process has used before it runs the command."""
        self.ending: Ending | None = None
        """How the command has ended, once `has_exited` is true."""
        self.fatal_signal = 0
        """The number of the signal that killed the command, or 0."""
        self.exit_status = 0
        """The exit status, or 128 plus the number of the signal that killed the command."""

    def release(self) -> None:
        """Run the command. Raises AttachError if it cannot be executed."""
        os.write(self._gate, b"g")
        # A successful exec closes the pipe.
        if error_number := self._read_message():
            raise exec_error(self._argv[0], int(error_number))

    def has_exited(self) -> bool:
        """Return whether the command has exited. Its exit sends SIGCHLD to this process."""
        if self.ending is None and select.select([self.reaper.reports], [], [], 0)[0]:
            self.ending = self.reaper.wait()
            code = os.waitstatus_to_exitcode(self.ending.wait_status)
            self.exit_status = 128 - code if code < 0 else code
            self.fatal_signal = max(0, -code)
        return self.ending is not None

    def _read_message(self) -> bytes:
        return os.read(self._messages, _MAX_MESSAGE_BYTES)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        if self.ending is None:
            self.reaper.send(signal.SIGKILL)
        self.reaper.release()
        os.waitpid(self.reaper.keeper_pid, 0)
        for descriptor in self._gate, self._messages, self.reaper.reports:
            os.close(descriptor)


def _prepare(stdout_to_stderr: bool) -> None:
    """Undo what Python and kvtop have changed in this process."""
    for number in signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ:
        signal.signal(number, signal.SIG_DFL)
    os.environ.pop("LC_CTYPE", None)
    if lc_ctype := original_lc_ctype():
        os.environ["LC_CTYPE"] = lc_ctype
    if stdout_to_stderr:
        os.dup2(2, 1)
    restore_inherited_state()


def _exec_when_released(program: str, argv: Sequence[str], gate: int, messages: int) -> NoReturn:
    os.write(messages, Usage.read().encode())
    os.read(gate, 1)
    try:
        os.execv(program, list(argv))
    except OSError as error:
        os.write(messages, str(error.errno).encode())
        raise
