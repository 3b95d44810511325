"""The privileged helper tells the sampler nothing about a process that the sampler may not read."""

import json
import os
import socket

import pytest

from kvtop.collectors.runtimes.driver.helper import serve
from kvtop.linux.procfs import proc_text
from tests.collectors.helpers import processes, read_line, send_line, until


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
    with processes(["sleep", "600"]) as (program,):
        await until(lambda: "(sleep) S" in proc_text(f"{program.pid}/stat"))
        assert answers(program.pid, os.open(path.format(program.pid), flags)) is is_answered


async def test_a_descriptor_from_before_an_exec_is_refused() -> None:
    with processes(["sh", "-c", "echo; read line; exec sleep 600"]) as (program,):
        read_line(program)
        descriptor = os.open(f"/proc/{program.pid}/mem", os.O_RDONLY)
        send_line(program, b"go")
        await until(lambda: "(sleep) S" in proc_text(f"{program.pid}/stat"))
        assert not answers(program.pid, descriptor)


def answers(pid: int, descriptor: int) -> bool:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        socket.send_fds(ours, [json.dumps(["wait", pid, [[pid, True]]]).encode()], [descriptor])
        os.close(descriptor)
        ours.shutdown(socket.SHUT_WR)
        serve(theirs)
        _, (wait,) = json.loads(ours.recv(1000))
    return wait is not None
