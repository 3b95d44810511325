"""The formats with which Python reads and writes BPF's records match the compiled structures."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from kvtop.collectors.bpf import python_program, tracer
from kvtop.collectors.bpf.program import MACHINES
from kvtop.collectors.requests import records as exchanges
from kvtop.collectors.requests import streams
from kvtop.collectors.scheduler import records as slices
from kvtop.collectors.scheduler.waits import WAIT
from kvtop.runtimes.python import kernel_copies
from tests.collectors.bpf.btf import Btf

pytestmark = pytest.mark.parametrize("machine", MACHINES)

FIELDS = [
    (
        "tracer.slice_header",
        slices.SLICE_HEADER,
        "type sum_count is_on_cpu pid tid timeslices began ran slept ended cpu_ns "
        "longest_delay_ns wait",
    ),
    ("tracer.slice_header", slices._SLICE_RANGE, "pid tid began ended"),
    ("tracer.slice_header", slices._SLICE_ACTIVE_RANGE, "began slept"),
    ("tracer.sum", slices.SUM, "ns wait"),
    ("tracer.life_event", slices.LIFE_EVENT, "type pid tid creator time name uid gid"),
    (
        "tracer.wait",
        WAIT,
        "syscall sleep file second_argument has_value has_timeout waker object_type port object",
    ),
    ("tracer.exchange", exchanges.EXCHANGE, " ".join(exchanges.RawExchange._fields)),
    ("tracer.exchange", exchanges._EXCHANGE_TIMES, "began ended"),
    ("tracer.exchange", exchanges._EXCHANGE_DRAW, "draw chance"),
    ("tracer.frames", streams.FRAMES, " ".join(streams.RawFrames._fields)),
    (
        "tracer.settings",
        tracer._SETTINGS,
        "threads_since exchanges_since keep_ns_0 keep_ns_1 sampled_chance min_fine_slice_ns "
        "jiffy_ns pid_namespace max_hops turn turns quiet_turns intervals_per_doubling "
        "life_events_left",
    ),
    ("tracer.counters", tracer._COUNTERS, "hook_ns responses lost_records skipped_life_events"),
    ("python_stacks.stack_header", python_program._STACK_HEADER, "is_truncated tid time"),
    (
        "python_stacks.code_header",
        kernel_copies._CODE_HEADER,
        "name_width file_width first_line id name_bytes file_bytes line_table_bytes pid",
    ),
    (
        "python_stacks.process",
        python_program._PROCESS,
        "start_stack " + " ".join(f"layout_{name}" for name in kernel_copies.KernelLayout._fields),
    ),
]
"""A structure, a format, and the members that the Python code takes the format's values for."""
WHOLE = {
    "tracer.slice_header": slices.SLICE_HEADER,
    "tracer.sum": slices.SUM,
    "tracer.life_event": slices.LIFE_EVENT,
    "tracer.wait": WAIT,
    "tracer.settings": tracer._SETTINGS,
    "tracer.counters": tracer._COUNTERS,
    "python_stacks.stack_header": python_program._STACK_HEADER,
    "python_stacks.process": python_program._PROCESS,
    "python_stacks.code_header": kernel_copies._CODE_HEADER,
}
"""The formats whose size says where the next record begins, or how large a map's value is."""


@cache
def btf_of(program: str, machine: str) -> Btf:
    return Btf(Path(tracer.__file__).with_name(f"{program}.{machine}.bpf.o").read_bytes())


def offsets_and_sizes(layout: struct.Struct) -> Iterator[tuple[int, int]]:
    offset = 0
    for digits, code in re.findall(r"(\d*)(\D)", layout.format.removeprefix("=")):
        count = int(digits or 1)
        for size in [count] if code in "sx" else [struct.calcsize(f"={code}")] * count:
            if code != "x":
                yield offset, size
            offset += size


@pytest.mark.parametrize(("structure", "layout", "names"), FIELDS, ids=[row[0] for row in FIELDS])
def test_each_value_is_where_its_member_is(
    machine: str, structure: str, layout: struct.Struct, names: str
) -> None:
    program, name = structure.split(".")
    members = {
        member.name.replace(".", "_"): (member.offset, member.size)
        # An anonymous union has the name of its parent, which comes first.
        for member in reversed(btf_of(program, machine).members(name))
    }

    assert list(offsets_and_sizes(layout)) == [members[member] for member in names.split()]


@pytest.mark.parametrize("structure", WHOLE)
def test_a_format_is_as_long_as_its_structure(machine: str, structure: str) -> None:
    program, name = structure.split(".")

    assert WHOLE[structure].size == btf_of(program, machine).size(name)
