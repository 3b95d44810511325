"""A blocked system call is named only by the table that its program uses."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from kvtop.linux.blocked_call import read_blocked_call
from tests.collectors.helpers import processes, until
from tests.environment import needs_tool

NANOSLEEP = {
    32: "mov $162, %eax; mov $delay, %ebx; xor %ecx, %ecx; int $0x80",
    # Its stack is below 4 GB too.
    64: "mov $delay, %rsp; mov $35, %eax; mov $delay, %edi; xor %esi, %esi; syscall",
}


def built(bits, directory):
    source, program = directory / "nap.s", directory / "nap"
    source.write_text(f".globl _start\n_start: {NANOSLEEP[bits]}\ndelay: .quad 600, 0\n")
    subprocess.run(["gcc", f"-m{bits}", "-nostdlib", "-static", source, "-o", program], check=True)
    return program


def sleeping_call(pid):
    call = read_blocked_call(pid, pid)
    return call if call and call.arguments and call.program_counter < 1 << 32 else None


@pytest.mark.live
@needs_tool("gcc")
@pytest.mark.skipif(not Path("/proc/sys/abi/vsyscall32").exists(), reason="needs x86's emulation")
@pytest.mark.parametrize(("bits", "name"), [(32, ""), (64, "nanosleep")])
async def test_the_sleep_of_a_32_bit_program_is_not_taken_for_sync(bits, name, tmp_path):
    with processes([built(bits, tmp_path)]) as (process,):
        call = await until(lambda: sleeping_call(process.pid))

    assert call.name == name
