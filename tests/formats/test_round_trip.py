"""kvtop opens every format that it can write, whatever the file is called."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.formats.write import OutputFormat, render
from kvtop.model.profile.model import Profile, ProfileMeta, Split
from kvtop.model.profile.stacks import StackTable
from tests.formats.svg_reader import open_written
from tests.profiles import profile_from

STACKS = {("_start", "main", "work"): 3, ("_start", "main", "rest"): 1}
FORMATS_WITH_A_UNIT = [OutputFormat.SVG, OutputFormat.SPEEDSCOPE, OutputFormat.PPROF]


def write_and_open(directory: Path, output_format: OutputFormat, *groups: str) -> Profile:
    table = StackTable()
    counts = {
        table.stack_id([table.frame_id(name, "") for name in names]): weight
        for names, weight in STACKS.items()
    }
    meta = ProfileMeta("title", event="cpu-clock", unit="ms")
    path = directory / "misleading.txt"
    path.write_bytes(
        render(output_format, profile_from(dict.fromkeys(groups, counts), table, meta))
    )
    return open_written(str(path))


def by_symbols(table: StackTable, counts: dict[int, int]) -> dict[tuple[str, ...], int]:
    return {
        tuple(table.frame(frame).symbol for frame in table.frames(stack)): weight
        for stack, weight in counts.items()
    }


@pytest.mark.parametrize("output_format", [OutputFormat.FOLDED, *FORMATS_WITH_A_UNIT])
def test_stacks_and_weights_survive(tmp_path: Path, output_format: OutputFormat) -> None:
    profile = write_and_open(tmp_path, output_format, "")

    assert by_symbols(profile.table, profile.groups(Split.NONE)[""]) == STACKS


@pytest.mark.parametrize("output_format", FORMATS_WITH_A_UNIT)
def test_unit_survives(tmp_path: Path, output_format: OutputFormat) -> None:
    assert write_and_open(tmp_path, output_format, "").meta.unit == "ms"


def test_groups_survive_as_the_profiles_of_a_speedscope_file(tmp_path: Path) -> None:
    profile = write_and_open(tmp_path, OutputFormat.SPEEDSCOPE, "node0", "node1")

    groups = profile.groups(Split.COMMAND)

    assert list(groups) == ["node0", "node1"]
    assert by_symbols(profile.table, groups["node1"]) == STACKS
