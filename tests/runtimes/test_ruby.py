"""The Ruby reader on real interpreters. ``$KVTOP_TEST_RUBIES`` lists more of them."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.model.events import ON_CPU, WALL_CLOCK, Health, KernelState
from kvtop.model.runtimes import RUBY
from kvtop.runtimes.interface import TRUNCATED, FrameListReader, Stack, UnsupportedRuntimeError
from kvtop.runtimes.readers import ATTACH_BY_RUNTIME
from kvtop.runtimes.ruby.objects import MAX_TEXT_BYTES
from kvtop.runtimes.ruby.stack_reader import MAX_DEPTH
from tests.collectors.helpers import processes, read_line, send_line, until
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

PAUSE = r"""def pause(id = Thread.current.native_thread_id)
$stdout.syswrite("#{id}\n"); $stdin.sysread(1) end; """.replace("\n", ";")


@pytest.fixture(scope="module", params=installed("ruby", "KVTOP_TEST_RUBIES"))
def ruby(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def command(ruby: str, code: str) -> list[str]:
    return [ruby, "--disable-gems", "-W0", "-e", PAUSE + code]


@contextmanager
def started(ruby: str, code: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run code until it calls ``pause``, and provide the ID that this prints."""
    with processes(command(ruby, code)) as (process,):
        yield process, int(read_line(process))


async def callers_of_pause(reader: FrameListReader, tid: int) -> Stack:
    await until(lambda: [at for at in stack_of(reader, tid) if at.function == "IO#sysread"])
    return stack_of(reader, tid)[:-2]


async def stack_in_pause(ruby: str, code: str) -> Stack:
    with started(ruby, code) as (_, tid), reader_of(RUBY, tid) as reader:
        return await callers_of_pause(reader, tid)


THREADS = """
def compute
  while true do end
end
def take = Queue.new.pop
Thread.new { take }
Thread.new { compute }
compute
"""


async def test_threads_run_wait_for_the_gvl_or_wait_for_something_else(ruby: str) -> None:
    def states_in(function: str) -> set[KernelState]:
        return {interval.state for interval in samples.intervals_in(function)}

    def callers_of_compute() -> set[tuple[str, int]]:
        frames = (
            samples.frames(sample)[-2] for sample in samples.in_function(ON_CPU, "Object#compute")
        )
        return {(frame.symbol, frame.line) for frame in frames}

    async with sampling(command(ruby, THREADS)) as (_, samples):
        await until(lambda: callers_of_compute() == {("<main>", 8), ("block in <main>", 7)})
        await until(lambda: KernelState.GIL in states_in("Object#compute"))
        await until(lambda: states_in("Thread::Queue#pop") - {KernelState.GIL, KernelState.RUNNING})

    blocked = samples.in_function(WALL_CLOCK, "Thread::Queue#pop")[-1]
    assert [frame.line for frame in samples.frames(blocked)[:-1]] == [6, 5]
    assert samples.statuses[-1].health is Health.OK


KINDS_OF_CALLS = """
module Shop
  module Taxed
    def größe
      "text" =~ /x/
      catch { yield }
    end
  end
  class Cart
    include Taxed
    def self.total = new.sum
    def sum
      kept = proc { }
      größe { loop_once { Shop.anonymous } }
    end
    def loop_once = yield
  end
  def self.anonymous = Class.new { def call = pause }.new.call
end
Shop::Cart.total
"""


async def test_methods_and_blocks_are_named_with_their_classes(ruby: str) -> None:
    stack = await stack_in_pause(ruby, KINDS_OF_CALLS)

    assert [(at.function, at.file, at.line) for at in stack] == [
        ("<main>", "-e", 20),
        ("Shop::Cart.total", "-e", 11),
        ("Shop::Cart#sum", "-e", 14),
        ("Shop::Taxed#größe", "-e", 6),
        ("Kernel#catch", "", 0),
        ("block in Shop::Taxed#größe", "-e", 6),
        ("block in Shop::Cart#sum", "-e", 14),
        ("Shop::Cart#loop_once", "-e", 16),
        ("block (2 levels) in Shop::Cart#sum", "-e", 14),
        ("Shop.anonymous", "-e", 18),
        ("call", "-e", 18),
    ]


async def test_every_line_of_a_long_method_is_found(ruby: str) -> None:
    lines = range(2, 60)
    code = "def long\n" + "x = [1, self, 2 + object_id, [self]]; pause\n" * len(lines) + "end; long"
    found = []

    with started(ruby, code) as (process, tid), reader_of(RUBY, tid) as reader:
        for _ in lines:
            found.append((await callers_of_pause(reader, tid))[-1].line)
            send_line(process, b"")
            read_line(process)

    assert found == list(lines)


@pytest.mark.parametrize(
    "place",
    [
        "Thread.new { work }.join",
        "Thread.new { }.join; Thread.new { work }.join",
        "Fiber.new { work }.resume",
        "GC.compact; Thread.new { work }.join",
    ],
)
async def test_a_thread_or_fiber_has_its_own_stack(ruby: str, place: str) -> None:
    stack = await stack_in_pause(ruby, f"def work = pause; {place}")

    assert [at.function for at in stack] == ["block in <main>", "Object#work"]


async def test_a_forked_child_is_read(ruby: str) -> None:
    stack = await stack_in_pause(ruby, "def work = pause($$); fork ? sleep : (work rescue exit!)")

    assert [at.function for at in stack] == ["<main>", "Object#work"]


async def test_a_thread_of_another_ractor_is_read(ruby: str) -> None:
    code = """def work
      $stdout.syswrite("#{Thread.current.native_thread_id}\\n")
      while true do end
    end
    Ractor.new { work }; sleep"""

    with started(ruby, code) as (_, tid), reader_of(RUBY, tid) as reader:
        await until(lambda: "Object#work" in [at.function for at in stack_of(reader, tid)])


async def test_a_deep_stack_keeps_its_innermost_frames(ruby: str) -> None:
    stack = await stack_in_pause(ruby, "def f(n) = n > 0 ? f(n - 1) : pause; f(5000)")

    assert [at.function for at in stack] == [TRUNCATED.function, *["Object#f"] * (MAX_DEPTH - 2)]


@pytest.fixture(scope="module")
def pid(ruby: str) -> Iterator[int]:
    with started(ruby, "Thread.new { sleep };" + KINDS_OF_CALLS) as (process, _):
        yield process.pid


@pytest.mark.parametrize(
    ("variable", "value", "reason"),
    [
        ("ruby_version", b"9.1.0\0", r"does not support Ruby 9\.1$"),
        ("ruby_patchlevel", b"\xff" * 4, "previews"),
    ],
)
def test_other_versions_are_refused(pid: int, variable: str, value: bytes, reason: str) -> None:
    with ForgedMemory(pid) as memory:
        program = loaded(pid, memory)
        library = program.exporter_of(variable)
        assert library is not None
        memory.replaced[library.address_of(variable)] = value

        with pytest.raises(UnsupportedRuntimeError, match=reason):
            ATTACH_BY_RUNTIME[RUBY](program)


@settings(max_examples=40, deadline=None)
@given(seed=st.integers(), share=st.sampled_from([0.003, 0.03, 0.3]))
def test_forged_memory_gives_bounded_stacks(pid: int, seed: int, share: float) -> None:
    for stack in forged_stacks(RUBY, pid, seed, share):
        assert len(stack) <= MAX_DEPTH + 1
        assert all(len(at.function + at.file) <= 5 * MAX_TEXT_BYTES for at in stack)
