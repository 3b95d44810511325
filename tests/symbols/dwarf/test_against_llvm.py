"""Compares kvtop's stacks with llvm-symbolizer's for the same samples."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from kvtop.formats.model import ReadOptions
from kvtop.formats.perf.read import read_perf_data
from kvtop.model.profile.frames import Frame
from tests.environment import needs_perf, needs_tool
from tests.symbols.dwarf.programs import build, functions_of, output

pytestmark = [pytest.mark.live, needs_perf, needs_tool("llvm-symbolizer")]

FRAME_LINE = re.compile(r"\s*[0-9a-f]+ (\S+)\+0x([0-9a-f]+) \((.*)\)")


class Call(NamedTuple):
    name: str
    file: str
    line: int

    def allows(self, frame: Frame) -> bool:
        """A frame may lack its line, but not have another."""
        is_lambda = self.name.startswith(("operator()", "{closure")) and " at line " in frame.symbol
        has_name = is_lambda or self.name.partition("<")[0] in frame.symbol
        return has_name and (not frame.line or (frame.file, frame.line) == (self.file, self.line))


def sampled_addresses(data: Path, program: Path) -> Iterator[list[int]]:
    """Yield the program's addresses in each sample, root first."""
    functions = functions_of(program)
    options = "-F", "ip,sym,symoff,dso", "--no-inline", "--no-demangle"
    for sample in output("perf", "script", "-i", data, *options).split("\n\n"):
        yield [
            functions[name].start + int(offset, 16)
            for name, offset, path in reversed(FRAME_LINE.findall(sample))
            if path == str(program) and name in functions
        ]


def reference_stacks(data: Path, program: Path) -> list[tuple[Call, ...]]:
    samples = list(sampled_addresses(data, program))
    addresses = list({address for sample in samples for address in sample})
    command = "llvm-symbolizer", "--output-style=JSON", "--functions=short", f"--obj={program}"
    answers = output(*command, stdin="\n".join(map(hex, addresses))).splitlines()
    calls = {
        address: [
            Call(call["FunctionName"], os.path.normpath(call["FileName"]), call["Line"])
            for call in reversed(json.loads(answer)["Symbol"])
            if call["FunctionName"]
        ]
        for address, answer in zip(addresses, answers, strict=True)
    }
    stacks = (tuple(call for address in sample for call in calls[address]) for sample in samples)
    return [stack for stack in stacks if stack]


def is_same_path(reference: Sequence[Call], frames: Sequence[Frame]) -> bool:
    return len(reference) == len(frames) and all(map(Call.allows, reference, frames, strict=False))


@pytest.mark.parametrize(
    "compiler",
    [
        pytest.param(compiler, marks=needs_tool(compiler.split()[0]))
        for compiler in ("g++ -O2 -g", "g++ -O2 -g -flto", "clang++ -O2 -g", "rustc -O -g")
    ],
)
def test_every_sample_is_on_a_path_that_the_reference_has(tmp_path: Path, compiler: str) -> None:
    program, data = build(tmp_path, compiler), tmp_path / "perf.data"
    os.utime(program, (0, 0))  # One from the same second as the recording would not be trusted.
    output(
        "perf", "record", "-e", "cpu-clock:u", "-F999", "--call-graph=dwarf", "-o", data, program
    )
    reference = reference_stacks(data, program)

    profile = read_perf_data(str(data), ReadOptions())

    samples = []
    for stack, count in profile.counts.items():
        frames = profile.table.resolved(stack)
        if own := tuple(frame for frame in frames if frame.file and frame.object == program.name):
            samples += [own] * count
    assert len(samples) == len(reference) > 100
    paths = set(reference)
    assert [own for own in set(samples) if not any(is_same_path(p, own) for p in paths)] == []
    lines = sum(frame.line > 0 for sample in samples for frame in sample)
    assert lines > 0.95 * sum(call.line > 0 for stack in reference for call in stack)
