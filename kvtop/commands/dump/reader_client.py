"""Starts the `reader` process and sends it requests. This module is quick to import."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress

from msgspec import DecodeError, json

from kvtop.collectors.runtime_sampler.user import sampler_credentials
from kvtop.commands.dump.protocol import Answer, AskOwners, AskRuntime, AskStack
from kvtop.linux import gateway
from kvtop.util.helper_start import start_helper
from kvtop.util.process import isolated_python_command

_SECONDS_TO_ANSWER = 10.0
"""Timeout for a reply from the reader process. It is a last resort, for a reader stuck on a dead
file system: the reader's own watchdog aborts any other read much sooner.
"""
_MAX_ANSWER_BYTES = 4 << 20
"""Maximum size of a reply, which is enough for the deepest stack with long names."""


class ReaderClient:
    """The connection to a new reader process. Always `close` it."""

    def __init__(self) -> None:
        self._connection, theirs = socket.socketpair()
        self._connection.settimeout(_SECONDS_TO_ANSWER)
        self._lines = self._connection.makefile("rb")
        command = isolated_python_command("kvtop.commands.dump.reader")
        credentials = json.encode(sampler_credentials(is_command=False)).decode()
        with theirs:
            self.process = start_helper([*command, credentials], theirs)

    def ask(
        self, question: AskRuntime | AskStack | AskOwners, descriptors: Sequence[int] = ()
    ) -> Answer:
        """Send a request to the reader process, and return its validated answer.

        On failure, the answer's ``problem`` says why.
        """
        try:
            socket.send_fds(self._connection, [b"?"], descriptors)
            self._connection.sendall(json.encode(question) + b"\n")
            return Answer.decode(self._lines.readline(_MAX_ANSWER_BYTES))
        except OSError, ValueError, DecodeError:
            self.close()  # A late answer would be taken for the next one.
            return Answer(problem="kvtop's reader does not answer")

    def close(self) -> None:
        """Stop the reader process. It is safe to call this twice."""
        self._lines.close()
        self._connection.close()
        # Without CAP_KILL, root cannot signal the user "nobody". The reader then exits when its
        # connection closes.
        with suppress(PermissionError, subprocess.TimeoutExpired):
            self.process.kill()
            self.process.wait(gateway.TIMEOUT_SECONDS)
