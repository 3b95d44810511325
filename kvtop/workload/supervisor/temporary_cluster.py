"""A cluster that lives as long as a ``with`` block, for commands and benchmarks that need one."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from typing import IO

from kvtop.workload.process import module_command
from kvtop.workload.rpc.peers import NodeAddress
from kvtop.workload.supervisor.protocol import (
    Command,
    Error,
    Event,
    Exited,
    Serving,
    Start,
    Started,
    event_from_json,
    to_json,
)


class ClusterError(Exception):
    """The cluster did not start; the text says why."""


class TemporaryCluster:
    _supervisor: subprocess.Popen[bytes]
    _commands: IO[bytes]
    _events: IO[bytes]

    def __init__(self, start: Start) -> None:
        self._start = start
        self.addresses: dict[int, NodeAddress] = {}
        self.started: dict[str, Started] = {}
        self.leader = ""

    def __enter__(self) -> TemporaryCluster:
        self._supervisor = subprocess.Popen(
            module_command("kvtop.workload.supervisor.main"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # Ctrl-C is not for it. It has no session of its own: the kernel shares the CPUs among
            # sessions, and of two systems that are compared, both must be in the same one.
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
        self._commands.write(to_json(command).encode() + b"\n")
        self._commands.flush()

    def wait_for(self, kind: type[Event]) -> Event:
        for line in self._events:
            event = event_from_json(line)
            if isinstance(event, Started):
                self.started[event.name] = event
                if event.kind == "node" and event.port is not None:
                    node = int(event.name.removeprefix("node"))
                    self.addresses[node] = NodeAddress("127.0.0.1", event.port)
            elif isinstance(event, Serving):
                self.leader = event.leader
            if isinstance(event, kind):
                return event
            if isinstance(event, Error):
                raise ClusterError(event.message)
            if isinstance(event, Exited) and not self.leader:
                raise ClusterError(f"{event.name} ended before the cluster served")
        raise ClusterError("the supervisor ended")

    def close(self) -> None:
        with suppress(BrokenPipeError):
            self._commands.close()
        self._events.read()
        self._supervisor.wait()
        self._events.close()
