"""The run state of a small Python program whose source file exists."""

from __future__ import annotations

from pathlib import Path

from kvtop.model.events import Role, SampleBatch, StackSample, Target, TargetsChanged
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.state.run_state import RunState
from kvtop.model.state.source_text import SourceText
from tests.factories.run import START, make_state

SOURCE = """\
import json


def main():
    build()


def build():
    text = ''
    text += 'x'
"""


def python_program(file: Path, pid: int) -> RunState:
    """Write `SOURCE` to a file, and return a run with 90% of its samples in line 10 of build."""
    file.write_text(SOURCE)
    state = make_state(has_cluster=False)
    state.sources.add_file(str(file), SourceText(SOURCE))
    state.apply(TargetsChanged(START, (Target("python3(7)", pid, Role.OTHER),)))
    table = state.table

    def stack(line: int) -> int:
        main = Frame("main", file.name, FrameKind.MANAGED, str(file), 5)
        build = Frame("build", file.name, FrameKind.MANAGED, str(file), line)
        return table.stack_id([table.intern(main), table.intern(build)])

    sampled_lines = [10] * 9 + [9]
    for second in range(40):
        samples = (
            StackSample(
                START + second + tenth / 10, pid, pid, "python3", "cpu-clock", 1, stack(line)
            )
            for tenth, line in enumerate(sampled_lines)
        )
        state.apply(SampleBatch(tuple(samples)))
    return state
