"""The receiving end of the pipe through which the supervisor controls a node or its clients.

Faults and load changes arrive on the child's standard input. Only the supervisor holds the other
end, so nobody can inject a fault through a network port.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable

from kvtop.workload.supervisor.protocol import Command, command_from_json

_READ_SIZE = 4096


def listen_for_commands(handle: Callable[[Command], None]) -> None:
    """Call ``handle`` in the running event loop with each command from standard input."""
    loop = asyncio.get_running_loop()
    descriptor = sys.stdin.fileno()
    partial_line = b""

    def read() -> None:
        nonlocal partial_line
        data = os.read(descriptor, _READ_SIZE)
        if not data:
            loop.remove_reader(descriptor)
            return
        *lines, partial_line = (partial_line + data).split(b"\n")
        for line in lines:
            handle(command_from_json(line))

    loop.add_reader(descriptor, read)
