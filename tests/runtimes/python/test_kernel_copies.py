"""The parser of the code objects that the kernel has copied from a hostile process."""

from __future__ import annotations

import json
import struct
import textwrap
from bisect import bisect_right

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.bpf.python_stacks import PythonStacks
from kvtop.collectors.runtime_sampler.protocol import SamplerReport
from kvtop.model.profile.stacks import StackTable
from kvtop.runtimes.python.kernel_copies import parse_code_records


def record(name: bytes, file: bytes, table: bytes, first_line: int = 1, width: int = 1) -> bytes:
    sizes = len(name), len(file), len(table)
    header = struct.pack("=BBBxIQHHII4x", 1, width, width, first_line, 7, *sizes, 42)
    return header + name + file + table


def test_every_instruction_of_a_real_function_gets_its_line() -> None:
    code = textwrap.TextWrapper._wrap_chunks.__code__

    [parsed] = parse_code_records(record(b"f", b"a.py", code.co_linetable, code.co_firstlineno))

    for start, end, line in code.co_lines():
        for instruction in range(start // 2, end // 2) if line else ():
            assert parsed.lines[bisect_right(parsed.ends, instruction)] == line


def test_records_follow_each_other() -> None:
    parsed = parse_code_records(record(b"first", b"a.py", b"\x80\x00") + record(b"last", b"b", b""))

    assert [(code.function, code.file) for code in parsed] == [("first", "a.py"), ("last", "b")]


def test_without_a_budget_a_function_has_its_name_but_no_lines() -> None:
    [parsed] = parse_code_records(record(b"first", b"a.py", b"\x80\x00"), cpu_seconds=0.0)

    assert (parsed.function, parsed.lines) == ("first", [])


def test_a_name_that_the_kernel_could_not_read_is_unknown() -> None:
    [parsed] = parse_code_records(record(b"", b"a.py", b""))

    assert parsed.function == "[unknown]"


FORGED_RECORDS = st.builds(
    record, st.binary(), st.binary(), st.binary(), st.integers(0, 2**32 - 1), st.integers(0, 7)
)


@given(st.lists(FORGED_RECORDS | st.binary()).map(b"".join))
def test_kvtop_can_use_whatever_is_parsed_from_any_bytes(data: bytes) -> None:
    line = SamplerReport(parsed_code=list(parse_code_records(data))).encode()
    parsed = SamplerReport.decode(line).parsed_code

    PythonStacks(StackTable()).add_code(parsed)

    assert len(json.dumps(parsed)) <= 100 + 20 * len(data)
    assert all(len(code.ends) == len(code.lines) for code in parsed)
    assert all(code.ends == sorted(code.ends) for code in parsed)
