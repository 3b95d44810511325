"""The PHP reader on real interpreters. ``$KVTOP_TEST_PHPS`` lists more of them."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.model.events import ON_CPU, WALL_CLOCK, Health
from kvtop.model.runtimes import PHP
from kvtop.runtimes.frame_chain import MAX_DEPTH
from kvtop.runtimes.interface import TRUNCATED, Stack, UnsupportedRuntimeError
from kvtop.runtimes.php.stack_reader import MAX_TEXT_BYTES
from kvtop.runtimes.readers import ATTACH_BY_RUNTIME
from tests.collectors.helpers import compiled, processes, read_line, send_line, until
from tests.runtimes.forged_memory import ForgedMemory
from tests.runtimes.interpreters import (
    forged_stacks,
    installed,
    loaded,
    reader_of,
    sampling,
    stack_of,
)

pytestmark = pytest.mark.live

PAUSE = r'function pause() { echo "\n"; fgets(STDIN); }'


@pytest.fixture(scope="module", params=installed("php", "KVTOP_TEST_PHPS"))
def php(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@contextmanager
def paused(php: str, code: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run code until it calls ``pause()``."""
    with processes([php, "-n", "-r", f"{code} {PAUSE}"]) as (process,):
        assert read_line(process) == b"\n"
        yield process


async def stack_in_pause(php: str, code: str) -> Stack:
    with paused(php, code) as process, reader_of(PHP, process.pid) as reader:
        await until(lambda: [at for at in stack_of(reader, process.pid) if at.function == "fgets"])
        return stack_of(reader, process.pid)[:-2]


WORK_AND_REST = """<?php
function compute() {
    for ($end = hrtime(true) + 5e7; hrtime(true) < $end;) md5(str_repeat('x', 1000000));
}
function rest() {
    usleep(50000);
}
while (true) {
    compute();
    rest();
}
"""


async def test_running_and_waiting_code_has_functions_and_lines(php: str, tmp_path: Path) -> None:
    script = tmp_path / "work.php"
    script.write_text(WORK_AND_REST)

    async with sampling([php, "-n", str(script)]) as (_, samples):
        busy, *_ = await until(lambda: samples.in_function(ON_CPU, "md5"))
        blocked, *_ = await until(lambda: samples.in_function(WALL_CLOCK, "usleep"))

    assert [(frame.symbol, frame.file, frame.line) for frame in samples.frames(busy)[:-1]] == [
        ("{main}", str(script), 9),
        ("compute", str(script), 3),
    ]
    assert [frame.line for frame in samples.frames(blocked)[:-1]] == [10, 6]
    assert samples.statuses[-1].health is Health.OK


async def test_a_thread_of_a_library_does_not_borrow_the_stack(php: str, tmp_path: Path) -> None:
    library = compiled(tmp_path, "spinning_thread.c", "-shared", "-fPIC", "-pthread")
    command = ["env", f"LD_PRELOAD={library}", php, "-n", "-r", "sleep(600);"]

    async with sampling(command) as (process, samples):
        await until(lambda: [sample for sample in samples.of(ON_CPU) if sample.tid != process.pid])
        await until(lambda: samples.in_function(WALL_CLOCK, "sleep"))

    assert {sample.tid for sample in samples.in_function(WALL_CLOCK, "sleep")} == {process.pid}


KINDS_OF_CALLS = """class Cart {
    static function total() { array_map(fn() => make()->größe(), [1]); } }
function make() {
    return new class { function größe() { foreach (outer() as $item); } }; }
function outer() { yield from inner(); }
function inner() {
    yield (new Fiber('work'))->start();
}
function work() {
    eval('pause();');
}
Cart::total();
"""


async def test_methods_closures_generators_and_fibers_are_named(php: str) -> None:
    stack = await stack_in_pause(php, KINDS_OF_CALLS)

    assert [(at.function, at.line) for at in stack] == [
        ("{main}", 12),
        ("Cart::total", 2),
        ("array_map", 0),
        ("Cart::{closure:2}", 2),
        ("class@anonymous::größe", 4),
        ("inner", 7),
        ("Fiber::start", 0),
        ("work", 10),
        ("{main}", 1),
    ]
    assert [at.function for at in stack if not at.file] == ["array_map", "Fiber::start"]


async def test_a_deep_stack_keeps_its_innermost_frames(php: str) -> None:
    stack = await stack_in_pause(php, "function f($n) { $n ? f($n - 1) : pause(); } f(5000);")

    assert [at.function for at in stack] == [TRUNCATED.function, *["f"] * (MAX_DEPTH - 2)]


async def test_code_that_replaces_other_code_gets_its_own_name(php: str, tmp_path: Path) -> None:
    for letter in "abc":
        (tmp_path / letter).write_text("<?php pause();")
    names = [str(tmp_path / letter) for letter in "abc"]

    with (
        paused(php, f"foreach ({names} as $name) require $name;") as process,
        reader_of(PHP, process.pid) as reader,
    ):
        for name in names:
            await until(lambda: name in [at.file for at in stack_of(reader, process.pid)])  # noqa: B023
            send_line(process, b"")


@pytest.fixture(scope="module")
def pid(php: str) -> Iterator[int]:
    with paused(php, KINDS_OF_CALLS) as process:
        yield process.pid


@pytest.mark.parametrize(
    ("module_header", "reason"),
    [
        (bytes(8) + b"\0\1", "thread-safe"),
        (bytes(8) + b"\1\0", "debug builds"),
        (bytes(8) + b"\0\0", r"does not support PHP 8\.\d$"),
    ],
)
def test_other_builds_are_refused(pid: int, module_header: bytes, reason: str) -> None:
    with ForgedMemory(pid) as memory:
        program = loaded(pid, memory)
        executable = program.exporter_of("module_registry")
        assert executable is not None
        buckets = memory.number(executable.address_of("module_registry") + 16)
        memory.replaced[memory.number(buckets)] = module_header

        with pytest.raises(UnsupportedRuntimeError, match=reason):
            ATTACH_BY_RUNTIME[PHP](program)


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(), share=st.sampled_from([0.003, 0.03, 0.3]))
def test_forged_memory_gives_bounded_stacks(pid: int, seed: int, share: float) -> None:
    for stack in forged_stacks(PHP, pid, seed, share):
        assert len(stack) <= MAX_DEPTH + 1
        assert all(len(at.function + at.file) <= 4 * MAX_TEXT_BYTES for at in stack)
