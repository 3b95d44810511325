"""Whatever a JVM's memory holds, the unwinder returns a bounded stack or one of its two errors."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.linux.blocked_call import BlockedCall
from kvtop.linux.procfs import Memory, proc_bytes
from kvtop.linux.stack_sampler import StackCopy
from kvtop.runtimes.hotspot.unwinder import MAX_DEPTH, attach
from kvtop.runtimes.hotspot.vm import Vm
from kvtop.runtimes.interface import InconsistentReadError, LoadedProgram, UnsupportedRuntimeError
from tests.collectors.helpers import processes
from tests.environment import needs_perf
from tests.runtimes.forged_memory import ForgedMemory, corrupted
from tests.runtimes.hotspot.jvms import JDKS, command, started

pytestmark = [pytest.mark.live, needs_perf]


class Sampled(NamedTuple):
    pid: int
    maps: bytes
    tid: int
    copies: list[StackCopy]
    blocked_tid: int
    call: BlockedCall


@pytest.fixture(scope="module", params=JDKS)
def sampled(request: pytest.FixtureRequest, classes: Path) -> Iterator[Sampled]:
    """Provide samples with interpreted, compiled and native frames, and their stopped JVM."""
    with started(command(JDKS[request.param], classes, "clock")) as jvm:
        tid, blocked_tid = jvm.tid(), jvm.tid("Finalizer")
        copies, call = list(islice(jvm.copies(tid), 10)), next(jvm.calls(blocked_tid))
        jvm.process.send_signal(signal.SIGSTOP)
        yield Sampled(jvm.process.pid, jvm.maps, tid, copies, blocked_tid, call)


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(seed=st.integers(), share=st.sampled_from([0.003, 0.03, 0.3]), forges_tables=st.booleans())
def test_forged_memory_and_stacks_raise_only_the_expected_errors(
    sampled: Sampled, seed: int, share: float, forges_tables: bool
) -> None:
    with ForgedMemory(sampled.pid, seed) as memory:
        memory.share = share / 10 if forges_tables else 0.0
        try:
            unwinder = attach(LoadedProgram(memory, sampled.maps))
        except InconsistentReadError, UnsupportedRuntimeError:
            return
        if unwinder is None:
            return
        memory.share = share
        for copy in sampled.copies:
            forged = corrupted(copy.stack[:512], copy.stack_pointer, memory.chance)
            with suppress(InconsistentReadError):
                stack = unwinder.running_stack(
                    sampled.tid, copy._replace(stack=forged + copy.stack[512:])
                )
                assert len(stack) < 2 * MAX_DEPTH
            with suppress(InconsistentReadError):
                stack = unwinder.blocked_stack(sampled.blocked_tid, sampled.call)
                assert len(stack) < 2 * MAX_DEPTH


def test_an_unknown_version_is_refused_with_its_number(sampled: Sampled) -> None:
    with ForgedMemory(sampled.pid) as memory:
        program = LoadedProgram(memory, sampled.maps)
        library = program.exporter_of("gHotSpotVMStructs")
        assert library is not None
        version_at = Vm(memory, library).offsets["Abstract_VM_Version._vm_major_version"]
        memory.replaced[version_at] = (99).to_bytes(4, "little")

        with pytest.raises(UnsupportedRuntimeError, match="this is JDK 99"):
            attach(program)


def test_another_program_is_not_taken_for_a_jvm() -> None:
    with processes(["cat"]) as (process,), Memory(process.pid) as memory:
        assert attach(LoadedProgram(memory, proc_bytes(f"{process.pid}/maps"))) is None
