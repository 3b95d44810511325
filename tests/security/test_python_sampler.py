"""Forged interpreter state cannot hang or crash the Python sampler."""

from __future__ import annotations

import asyncio
import os
import sys

import pytest

from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.model.events import ON_CPU
from tests.collectors.helpers import SPIN, processes, read_line, running, until
from tests.runtimes.samples import RuntimeSamples

pytestmark = pytest.mark.live

FORGES_ITS_STATE = """
import ctypes, os
from kvtop.runtimes.interface import LoadedProgram
from kvtop.runtimes.python.interpreter import find_interpreter
from kvtop.linux.procfs import Memory, proc_bytes

memory = Memory(os.getpid())
layout = find_interpreter(LoadedProgram(memory, proc_bytes("self/maps"))).layout
ctypes.pythonapi.PyThreadState_Get.restype = ctypes.c_void_p
state = ctypes.pythonapi.PyThreadState_Get()

def write(address, value):
    ctypes.c_uint64.from_address(address).value = value

def forge():
    code = forge.__code__
    frame = ctypes.c_uint64.from_address(state + layout.thread_frame).value
    if layout.cframe_frame is not None:
        frame = ctypes.c_uint64.from_address(frame + layout.cframe_frame).value
    {forgery}
    os.write(1, b"forged\\n")
    while True: pass

forge()
"""
FORGERIES = {
    "loop of frames": "write(frame + layout.frame_previous, frame)",
    "wild caller": "write(frame + layout.frame_previous, 2**64 - 8)",
    "loop of threads": "write(state + layout.thread_next, state)",
    "huge name": "write(id(code.co_qualname) + layout.string_length, 2**62)",
    "huge line table": "write(id(code.co_linetable) + layout.object_size, 2**62)",
}


@pytest.mark.parametrize("forgery", FORGERIES)
async def test_other_processes_are_still_sampled(forgery: str) -> None:
    samples = RuntimeSamples()
    forger = sys.executable, "-c", FORGES_ITS_STATE.format(forgery=FORGERIES[forgery])

    with processes(forger, SPIN) as (hostile, honest):
        assert read_line(hostile) == b"forged\n"
        sampler = RuntimeDriver(samples.table, [hostile.pid, honest.pid])
        async with running(sampler, samples.emit):
            await until(lambda: sum(s.pid == honest.pid for s in samples.of(ON_CPU)) >= 50)

            assert sampler.sampled_pids == {hostile.pid, honest.pid}


async def test_a_process_that_may_not_be_read_is_reported_with_the_fix() -> None:
    not_dumpable = "import ctypes; ctypes.CDLL(None).prctl(4, 0); print(flush=True); input()"
    without_capabilities = f"""
import asyncio, sys
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.linux.credentials import Credentials, drop_privileges
from kvtop.model.profile.stacks import StackTable
drop_privileges(Credentials({os.geteuid()}, {os.getegid()}, {tuple(os.getgroups())}))
def emit(status):
    if status.reason: print(status.reason, flush=True)
asyncio.run(RuntimeDriver(StackTable(), [int(sys.argv[1])]).run(emit))
"""
    with processes((sys.executable, "-c", not_dumpable)) as (target,):
        assert read_line(target)
        with processes((sys.executable, "-c", without_capabilities, str(target.pid))) as (kvtop,):
            message = await asyncio.to_thread(read_line, kvtop)

    assert b"may not read the program's memory" in message
