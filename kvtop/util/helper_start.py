"""Starts the helpers that read what a target controls, and that threads talk to over a socket.

Only the start is the same for all. Each helper confines itself, and each caller has its own
protocol and limits. Code on the event loop uses `subprocesses.Child` instead.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Collection, Sequence

from kvtop.util.process import isolated_python_environment


def start_helper(
    command: Sequence[str],
    connection: socket.socket,
    *,
    answers_on_stdout: bool = False,
    pass_fds: Collection[int] = (),
) -> subprocess.Popen[bytes]:
    """Run an `isolated_python_command`, with ``connection`` as its standard input.

    It gets nothing else of kvtop's but ``pass_fds``: not the terminal, the working directory or the
    environment. The caller closes its copy of ``connection``. Raises OSError.
    """
    return subprocess.Popen(
        command,
        stdin=connection.fileno(),
        stdout=connection.fileno() if answers_on_stdout else subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        pass_fds=pass_fds,
        cwd="/",
        env=isolated_python_environment(),
        start_new_session=True,
    )
