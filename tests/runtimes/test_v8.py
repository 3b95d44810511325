"""The V8 unwinder on arbitrary memory."""

from __future__ import annotations

import os
import random
import signal
import struct
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.linux.blocked_call import BlockedCall, read_blocked_call
from kvtop.linux.memfd import memfd_create
from kvtop.linux.procfs import Memory, proc_bytes
from kvtop.runtimes.interface import LoadedProgram, UnsupportedRuntimeError
from kvtop.runtimes.v8.unwinder import V8Unwinder, attach, debugger_constants
from tests.collectors.helpers import processes, read_line, until
from tests.environment import needs_tool
from tests.runtimes.forged_memory import corrupted

pytestmark = pytest.mark.live

WORDS = 64


@pytest.fixture(scope="module")
def constants() -> Iterator[dict[str, int]]:
    with processes(["node", "-e", "console.log(); setTimeout(() => 0, 6e5)"]) as (node,):
        assert read_line(node)
        with Memory(node.pid) as memory:
            yield debugger_constants(LoadedProgram(memory, proc_bytes(f"{node.pid}/maps")))


@pytest.mark.slow
@needs_tool("node")
@given(data=st.data())
def test_forged_objects_raise_no_error(constants: dict[str, int], data: st.DataObject) -> None:
    pointers = st.integers(0, WORDS).map(lambda index: 8 * index)
    types = st.sampled_from(sorted(constants.values())).map(lambda value: value & 0xFFFF)
    word = st.one_of(
        pointers,
        pointers.map(lambda address: address + 1),
        types.map(lambda value: value << 32 | value << 1),
        st.integers(0, 2**64 - 1),
    )
    words = data.draw(st.lists(word, min_size=WORDS, max_size=WORDS))
    with Memory(0, memfd_create("heap")) as memory:
        os.write(memory.fileno(), struct.pack(f"{WORDS}Q", *words))
        call = BlockedCall("read", (0,) * 6, data.draw(pointers), 0)

        assert len(V8Unwinder(memory, constants).blocked_stack(1, call)) <= WORDS


@pytest.mark.slow
@needs_tool("node")
async def test_a_real_heap_with_corrupted_reads_raises_no_error(
    constants: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    code = "function größe() { console.log(); fs.readSync(0, Buffer.alloc(1)); } [1].map(größe)"
    chance, real_pread = random.Random(0), os.pread

    def forged_pread(descriptor: int, size: int, address: int) -> bytes:
        data = real_pread(descriptor, size, address)
        return corrupted(data, address, chance) if chance.random() < 0.02 else data

    with processes(["node", "-e", code]) as (node,), Memory(node.pid) as memory:
        assert read_line(node)

        def call_to_read() -> BlockedCall | None:
            call = read_blocked_call(node.pid, node.pid)
            return call if call and call.name == "read" else None

        call = await until(call_to_read)
        assert call is not None
        monkeypatch.setattr(os, "pread", forged_pread)
        stacks = [V8Unwinder(memory, constants).blocked_stack(1, call) for _ in range(200)]

    assert "größe" in {at.function for stack in stacks for at in stack}


TIMER_AND_HANDLER = """
function block() { fs.readSync(0, Buffer.alloc(1)); }
function finished(n = 4) { n ? [n - 1].map(finished) : console.log('ready'); }
process.on('SIGUSR2', function handler() { block(); });
process.on('SIGHUP', () => setTimeout(function timer() { block(); }, 1));
setTimeout(() => Promise.resolve().then(finished), 50);
setTimeout(() => 0, 6e5);
"""


@needs_tool("node")
@pytest.mark.skipif(os.uname().machine != "x86_64", reason="it depends on the layout of frames")
@pytest.mark.parametrize(
    ("trigger", "callers"),
    [
        (signal.SIGUSR2, ["emit", "handler"]),
        (signal.SIGHUP, ["processTimers", "listOnTimeout", "timer"]),
    ],
)
@pytest.mark.parametrize("has_seen_poll", [True, False])
async def test_a_timer_is_on_the_stack_only_while_it_runs(
    trigger: int, callers: list[str], has_seen_poll: bool
) -> None:
    with processes(["node", "-e", TIMER_AND_HANDLER]) as (node,), Memory(node.pid) as memory:
        assert read_line(node)
        unwinder = attach(LoadedProgram(memory, proc_bytes(f"{node.pid}/maps")))

        def functions_in(syscall: str) -> list[str]:
            call = read_blocked_call(node.pid, node.pid)
            if call is None or not call.name.startswith(syscall):
                return []
            return [*(at.function for at in unwinder.blocked_stack(1, call)), syscall]

        await until(lambda: functions_in("epoll"))
        if not has_seen_poll:
            unwinder = attach(LoadedProgram(memory, proc_bytes(f"{node.pid}/maps")))
        node.send_signal(trigger)
        functions = await until(lambda: functions_in("read"))

    assert functions[: functions.index("block")] == callers


@needs_tool("node")
@pytest.mark.skipif(os.uname().machine != "x86_64", reason="it depends on the layout of frames")
async def test_libuv_is_not_charged_to_a_finished_timer_before_a_poll_was_seen() -> None:
    with processes(["node", "-e", TIMER_AND_HANDLER]) as (node,), Memory(node.pid) as memory:
        assert read_line(node)

        def call_to_epoll() -> BlockedCall | None:
            call = read_blocked_call(node.pid, node.pid)
            return call if call and call.name.startswith("epoll") else None

        call = await until(call_to_epoll)
        assert call is not None
        unwinder = attach(LoadedProgram(memory, proc_bytes(f"{node.pid}/maps")))

        assert unwinder.blocked_stack(1, BlockedCall("read", (0,) * 6, call.stack_pointer, 0)) == ()


def test_a_build_without_debugger_metadata_is_refused() -> None:
    with Memory(os.getpid()) as memory, pytest.raises(UnsupportedRuntimeError, match="metadata"):
        debugger_constants(LoadedProgram(memory, proc_bytes("self/maps")))
