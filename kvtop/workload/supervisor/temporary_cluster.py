"""A cluster that lives as long as a ``with`` block, for commands and benchmarks that need one."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from typing import IO

from kvtop.util.process import module_command
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.protocol import (
    Command,
    Error,
    Event,
    Exited,
    Serving,
    Start,
    Started,
    Stop,
    event_from_json,
    to_json,
)

_GRACE_SECONDS = 2.0
"""How long the nodes may take to exit before they are killed. They get this time because a profile
would report killed nodes as failures.
"""


class ClusterError(Exception):
    """The cluster did not start, or its supervisor reported an error."""


class TemporaryCluster:
    """A supervisor and its cluster. Entering the block waits until the cluster serves requests."""

    _supervisor: subprocess.Popen[bytes]
    _commands: IO[bytes]
    _events: IO[bytes]

    def __init__(self, start: Start) -> None:
        self._start = start
        self.addresses: dict[int, NodeAddress] = {}
        self.leader = ""

    def __enter__(self) -> TemporaryCluster:
        self._supervisor = subprocess.Popen(
            module_command("kvtop.workload.supervisor.main"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # A new process group keeps Ctrl-C away. A new session would skew benchmarks, because
            # the kernel's autogroup feature divides CPU time between sessions.
            process_group=0,
        )
        assert self._supervisor.stdin is not None and self._supervisor.stdout is not None
        self._commands, self._events = self._supervisor.stdin, self._supervisor.stdout
        self.send(self._start)
        try:
            self.wait_for(Serving)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def send(self, command: Command) -> None:
        """Send a command to the supervisor."""
        self._commands.write(to_json(command).encode() + b"\n")
        self._commands.flush()

    def wait_for(self, kind: type[Event]) -> Event:
        """Read events until one of this type arrives, and return it. Raises ClusterError."""
        for line in self._events:
            event = event_from_json(line)
            if isinstance(event, Started) and event.kind == "node" and event.port is not None:
                node = int(event.name.removeprefix("node"))
                self.addresses[node] = NodeAddress("127.0.0.1", event.port)
            elif isinstance(event, Serving):
                self.leader = event.leader
            if isinstance(event, kind):
                return event
            if isinstance(event, Error):
                raise ClusterError(event.message)
            if isinstance(event, Exited) and not self.leader:
                raise ClusterError(f"{event.name} exited before the cluster was ready")
        raise ClusterError("the supervisor exited")

    def close(self) -> None:
        """Stop the cluster, and wait until its processes and files are gone."""
        if not self._commands.closed:
            with suppress(BrokenPipeError):
                self.send(Stop(_GRACE_SECONDS))
        with suppress(BrokenPipeError):
            self._commands.close()
        self._events.read()
        self._supervisor.wait()
        self._events.close()
