"""What the sockets of a process say about its role."""

from __future__ import annotations

import socket
import subprocess
import time
from pathlib import Path

import pytest

from kvtop.collectors.proc.network import NetworkMonitor
from kvtop.collectors.proc.sockets import Sockets


@pytest.mark.live
@pytest.mark.parametrize("listens", [True, False])
def test_a_unix_socket_is_a_listener_only_if_it_listens(tmp_path: Path, listens: bool) -> None:
    with socket.socket(socket.AF_UNIX) as bound:
        bound.bind(str(tmp_path / "socket"))
        if listens:
            bound.listen()
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[bound.fileno()]) as owner:
            reading = NetworkMonitor(owner.pid, Sockets(), lambda: False).read(time.monotonic())

    assert reading.inbound.has_unix_listener is listens
