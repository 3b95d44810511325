"""The privileged helper tells the sampler nothing about a process that the sampler may not read."""

import json
import os
import socket

import pytest

from kvtop.collectors.runtimes.python.wait_helper import serve
from kvtop.linux.procfs import proc_text
from tests.collectors.helpers import processes, until


@pytest.mark.parametrize(
    ("path", "flags", "is_answered"),
    [
        ("/proc/{}/mem", os.O_RDONLY, True),
        ("/proc/{}/mem", os.O_PATH, False),
        ("/proc/self/mem", os.O_RDONLY, False),
    ],
)
async def test_a_request_needs_a_readable_descriptor_of_the_memory(
    path: str, flags: int, is_answered: bool
) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs, processes(["sleep", "600"]) as (program,):
        await until(lambda: "(sleep) S" in proc_text(f"{program.pid}/stat"))
        descriptor = os.open(path.format(program.pid), flags)
        request = json.dumps([[program.pid, program.pid, True]])
        socket.send_fds(ours, [request.encode()], [descriptor])
        os.close(descriptor)
        ours.shutdown(socket.SHUT_WR)

        serve(theirs)

        _, (wait,) = json.loads(ours.recv(1000))
    assert (wait is not None) is is_answered
