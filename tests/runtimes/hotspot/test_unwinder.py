"""Stacks of real JVMs, on each installed JDK."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import pytest

from kvtop.runtimes.hotspot.unwinder import MONITOR_WAIT
from kvtop.runtimes.interface import TRUNCATED, Location, Stack
from tests.collectors.helpers import read_line, send_line
from tests.environment import needs_perf
from tests.runtimes.hotspot.jvms import JDKS, Jvm, command, first, functions, source_lines, started

pytestmark = [pytest.mark.live, needs_perf]

Start = Callable[..., Jvm]
EXACT = "-XX:+UnlockDiagnosticVMOptions", "-XX:+DebugNonSafepoints"
TIERS = {"interpreter": "-Xint", "C1": "-XX:TieredStopAtLevel=1", "C2": "-XX:-TieredCompilation"}
in_each_tier = pytest.mark.parametrize("tier", TIERS.values(), ids=TIERS)
with_virtual_threads = pytest.mark.parametrize("version", [jdk for jdk in JDKS if jdk >= 21])
COMPUTING = [
    ("Scenes.compute", "price(call < WARM_UP_CALLS ? 10 : 100_000);"),
    ("Scenes.price", "sink = mix(sink, rounds);"),
    (
        "Scenes.mix",
        "for (int n = 0; n < rounds; n++) value = (value ^ n) * 6364136223846793005L + 1;",
    ),
]


@pytest.fixture(params=JDKS)
def version(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture
def start(version: int, classes: Path) -> Iterator[Start]:
    """Provide a function that starts a scene with some options of the JVM."""
    with ExitStack() as stack:
        yield lambda *scene: stack.enter_context(started(command(JDKS[version], classes, *scene)))


def commonest(stacks: Iterator[Stack]) -> Stack:
    sampled = list(islice(stacks, 50))
    return max(sampled, key=sampled.count)


@in_each_tier
def test_a_running_thread_has_all_its_methods_and_lines(start: Start, tier: str) -> None:
    stack = commonest(start("compute", tier, *EXACT).running_stacks())

    assert source_lines(stack) == [("Scenes.main", 'case "compute": compute(); break;'), *COMPUTING]
    assert len(stack) == 4


@in_each_tier
def test_samples_in_prologues_epilogues_and_stubs_skip_no_caller(start: Start, tier: str) -> None:
    jvm = start("calls", tier, "-XX:-Inline")
    chain = ["Scenes.main", "Scenes.calls", "next", "Scenes.first", "Scenes.second"]
    stacks = jvm.running_stacks()
    first(stacks, lambda stack: functions(stack)[-1] == "Scenes.second")

    seen = {
        tuple("next" if name.endswith(".next") else name for name in functions(stack))
        for stack in islice(stacks, 300)
    }

    assert seen <= {tuple(chain[:length]) for length in range(2, 6)}


@pytest.mark.parametrize(("options", "is_mentioned"), [((), True), (EXACT, False)])
def test_the_option_for_exact_lines_is_mentioned_unless_it_is_set(
    start: Start, options: tuple[str, ...], is_mentioned: bool
) -> None:
    jvm = start("compute", *options)

    list(islice(jvm.running_stacks(), 100))

    assert ("-XX:+DebugNonSafepoints" in jvm.unwinder.caveat) is is_mentioned


def test_java_frames_beyond_native_ones_are_found(start: Start) -> None:
    stack = commonest(start("initializer", *EXACT).running_stacks())

    assert source_lines(stack)[1:] == [
        ("Scenes.initializer", "Table.load();"),
        ("Scenes$Table.<clinit>", "static { compute(); }"),
        *COMPUTING,
    ]


def test_a_quick_call_of_native_code_belongs_to_its_line(start: Start) -> None:
    stack = commonest(start("clock", *EXACT).running_stacks())

    assert functions(stack) == ["Scenes.main", "Scenes.clock"]


def test_a_library_that_was_loaded_later_is_unwound(start: Start) -> None:
    jvm = start("compress")
    send_line(jvm.process, b"")

    stack = first(jvm.running_stacks(), lambda stack: "deflateBytes" in stack[-1].function)

    assert source_lines(stack)[-1] == ("Scenes.compress", "deflater.deflate(output);")
    assert stack[-1] == Location("Deflater.deflateBytesBytes", "", 0)


def test_a_blocked_thread_ends_in_its_native_method(start: Start) -> None:
    stack = first(start("sleep").blocked_stacks(), lambda stack: "Unsafe.park" in functions(stack))

    assert functions(stack) == ["Scenes.main", "Scenes.sleep", "LockSupport.park", "Unsafe.park"]
    assert source_lines(stack)[-1] == ("Scenes.sleep", "while (true) LockSupport.park();")
    assert stack[-2].file == "java/util/concurrent/locks/LockSupport.java"


def test_a_thread_that_waits_for_a_monitor_ends_in_synchronized(start: Start) -> None:
    stack = first(start("monitor").blocked_stacks(), lambda stack: MONITOR_WAIT in stack)

    assert functions(stack) == ["Scenes.main", "Scenes.monitor", "synchronized"]


def test_the_class_of_a_lambda_is_left_out(start: Start) -> None:
    stacks = start("monitor").blocked_stacks("Thread-0")

    names = functions(first(stacks, lambda stack: "Unsafe.park" in functions(stack)))

    assert names[names.index("Scenes.lambda$monitor$1") - 1] in ("Thread.run", "Thread.runWith")


def test_a_frame_whose_code_was_invalidated_keeps_its_line(start: Start) -> None:
    jvm = start("deoptimized", "-XX:CompileCommand=exclude,*::changeTax")

    stack = first(jvm.blocked_stacks(), lambda stack: "Unsafe.park" in functions(stack))

    assert source_lines(stack)[1:3] == [
        ("Scenes.deoptimized", "bill();"),
        ("Scenes.bill", "changeTax();"),
    ]


def test_a_thread_of_the_jvm_has_no_stack(start: Start) -> None:
    assert next(start("sleep").blocked_stacks("VM Thread")) == ()


def test_a_stack_deeper_than_its_copy_is_marked(start: Start) -> None:
    stack = commonest(start("deep", *EXACT).running_stacks())

    assert stack[0] == TRUNCATED
    assert set(functions(stack[1:-3])) == {"Scenes.deep"}
    assert source_lines(stack)[-3:] == COMPUTING


@pytest.mark.parametrize("tier", ["-Xint", "-XX:TieredStopAtLevel=1"])
def test_code_at_a_reused_address_gets_its_own_name(start: Start, tier: str) -> None:
    jvm = start("plugins", tier, "-XX:+UseSerialGC")
    names = []

    for _ in range(6):
        stack = first(jvm.running_stacks(), lambda stack: "$Plugin" in stack[-1].function)
        names.append(stack[-1].function)
        send_line(jvm.process, b"")
        read_line(jvm.process)

    assert names == [f"Scenes$Plugin{number}.run" for number in range(1, 7)]


if max(JDKS, default=0) >= 21:  # Debian 12 has only JDK 17.

    @with_virtual_threads
    def test_a_virtual_thread_has_its_own_frames_and_not_its_carriers(start: Start) -> None:
        stack = commonest(start("virtual", *EXACT).running_stacks("ForkJoinPool"))

        assert source_lines(stack) == COMPUTING
        assert stack[0].function == "Continuation.enterSpecial"

    @with_virtual_threads
    def test_a_resumed_virtual_thread_is_marked_where_its_frames_are_in_the_heap(
        start: Start,
    ) -> None:
        options = "-Djdk.virtualThreadScheduler.parallelism=1", *EXACT
        stack = commonest(start("resumed", *options).running_stacks("ForkJoinPool"))

        assert stack[0] == TRUNCATED
        assert source_lines(stack)[-4:] == [("Scenes.resumed", "compute();"), *COMPUTING]
