"""Each service gets all the bytes that its open connections carry."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

from kvtop.collectors.proc.services import ServiceMeter
from kvtop.model.events import MachineActivity
from tests.collectors.helpers import processes, read_line, send_line
from tests.environment import Feature, needs, succeeds

SET_UP = 'ip link set lo up && ip address add 192.0.2.1 dev lo && exec "$@"'
NETWORK = "unshare", "--net", "sh", "-c", SET_UP, "sh"
pytestmark = [
    pytest.mark.live,
    needs(Feature("permission to create a network", lambda: succeeds(*NETWORK, "true"))),
]

SIZE = 1_000_000
PROGRAM = f"""
import socket, sys
with socket.create_server(("192.0.2.1", 0)) as listener:
    sender = socket.create_connection(listener.getsockname())
    receiver, _ = listener.accept()
print(flush=True)
for _ in sys.stdin:
    for _ in range({SIZE} // 1000):
        sender.sendall(bytes(1000))
        receiver.recv(1000, socket.MSG_WAITALL)
    print(flush=True)
"""


@pytest.fixture
def program() -> Iterator[subprocess.Popen[bytes]]:
    """A program that sends `SIZE` bytes to itself for each line of input."""
    with processes((*NETWORK, sys.executable, "-c", PROGRAM)) as (process,):
        read_line(process)
        yield process


def transfer(program: subprocess.Popen[bytes]) -> None:
    send_line(program, b"")
    read_line(program)


def bytes_in_one_second(meter: ServiceMeter, pid: int) -> float:
    machine = meter.add_to(MachineActivity(1.0, 1.0, 0.0, 2))
    return sum(one.tcp_rate for one in machine.services if pid in one.service.pids)


@pytest.mark.parametrize("idle_readings", [0, 2], ids=["first reading", "after a pause"])
def test_traffic_counts_from_the_reading_in_which_it_begins(
    program: subprocess.Popen[bytes], idle_readings: int
) -> None:
    transfer(program)
    meter = ServiceMeter()
    meter.begin()
    idle = [bytes_in_one_second(meter, program.pid) for _ in range(idle_readings)]

    transfer(program)

    # The program has both ends, and the last acknowledgment may be delayed.
    assert bytes_in_one_second(meter, program.pid) == pytest.approx(2 * SIZE, rel=0.01)
    assert sum(idle) < 0.01 * SIZE
