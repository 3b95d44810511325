"""Functions that V8 has inlined, in real Node.js processes."""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.linux.blocked_call import BlockedCall, read_blocked_call
from kvtop.linux.procfs import Memory
from kvtop.model.events import ON_CPU
from kvtop.runtimes.interface import Stack
from kvtop.runtimes.v8.unwinder import V8Unwinder, debugger_constants
from tests.collectors.helpers import processes, read_line, running, until
from tests.environment import needs_perf
from tests.runtimes.forged_memory import corrupted
from tests.runtimes.interpreters import installed, loaded
from tests.runtimes.samples import RuntimeSamples

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("node", installed("node", "KVTOP_TEST_NODES")),
]

PROGRAM = """function block(n) { if (n > 9) fs.readSync(0, Buffer.alloc(1)); return n; }
function wait(n) { return block(n) + 1; }
function spin(n) { let sum = 0; for (let i = 0; i < n; i++) sum = (sum + i) % 7; return sum; }
function decoy(n) { return n * 3; }
function middle(n) { return decoy(n) + WORK(n) + decoy(n + 1); }
function outer(n) { return middle(n) + 1; }
%NeverOptimizeFunction(block);
for (const each of [wait, spin, decoy, middle, outer]) %PrepareFunctionForOptimization(each);
outer(5); outer(6);
%OptimizeFunctionOnNextCall(outer);
outer(5);
console.log();
for (;;) outer(1e8);
"""


def command(node: str, work: str) -> list[str]:
    return [node, "--allow-natives-syntax", "-e", PROGRAM.replace("WORK", work)]


def own_functions(stack: Stack) -> list[tuple[str, int]]:
    return [(at.function, at.line) for at in stack if at.file == "[eval]" and at.function]


@asynccontextmanager
async def blocked(node: str) -> AsyncIterator[tuple[Memory, dict[str, int], BlockedCall]]:
    with processes(command(node, "wait")) as (process,), Memory(process.pid) as memory:
        assert read_line(process)

        def call_to_read() -> BlockedCall | None:
            call = read_blocked_call(process.pid, process.pid)
            return call if call and call.name == "read" else None

        call = await until(call_to_read)
        assert call is not None
        yield memory, debugger_constants(loaded(process.pid, memory)), call


async def test_inlined_callers_are_on_a_blocked_stack(node: str) -> None:
    async with blocked(node) as (memory, constants, call):
        stack = V8Unwinder(memory, constants).blocked_stack(1, call)

    assert own_functions(stack) == [("outer", 6), ("middle", 5), ("wait", 2), ("block", 1)]


async def test_without_a_symbol_they_count_as_their_caller(node: str) -> None:
    async with blocked(node) as (memory, constants, call):
        del constants["DeoptimizationDataInliningPositionsIndex"]
        stack = V8Unwinder(memory, constants).blocked_stack(1, call)

    assert own_functions(stack) == [("outer", 6), ("block", 1)]


@needs_perf
async def test_a_running_inlined_function_is_the_innermost(node: str) -> None:
    samples = RuntimeSamples()
    with processes(command(node, "spin")) as (process,):
        assert read_line(process)
        async with running(RuntimeDriver(samples.table, [process.pid]), samples.emit):
            await until(lambda: samples.in_function(ON_CPU, "spin"))

    sample = samples.in_function(ON_CPU, "spin")[0]
    assert samples.functions(sample)[-3:] == ["outer", "middle", "spin"]


async def test_corrupted_code_objects_raise_no_error(
    node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance, real_pread = random.Random(0), os.pread

    def forged_pread(descriptor: int, size: int, address: int) -> bytes:
        data = real_pread(descriptor, size, address)
        share = 0.01 if size == 8 else 0.3  # Most reads are single words, but tables are not.
        return corrupted(data, address, chance) if chance.random() < share else data

    async with blocked(node) as (memory, constants, call):
        with monkeypatch.context() as patch:
            patch.setattr(os, "pread", forged_pread)
            stacks = [V8Unwinder(memory, constants).blocked_stack(1, call) for _ in range(60)]

    assert "middle" in {at.function for stack in stacks for at in stack}
