"""The lines of scripts that a loader such as ts-node has compiled in memory."""

from __future__ import annotations

import os

import pytest

from kvtop.collectors.runtime_sampler.frames import frame_at
from kvtop.collectors.runtime_sampler.protocol import LocationRow
from kvtop.model.runtimes import NODE


@pytest.mark.parametrize(
    ("name", "names_a_map", "line"),
    [
        ("compiled.ts", True, 0),
        ("compiled.tsx", True, 0),
        ("types_stripped.ts", False, 40),  # Node.js itself keeps the lines.
        ("without_its_map.js", True, 40),
    ],
)
def test_a_source_file_never_gets_the_line_of_its_compiled_code(tmp_path, name, names_a_map, line):
    path = str(tmp_path / name)
    location = LocationRow(NODE.name, os.getpid(), "price", path, 40, 7 if names_a_map else 0)

    frame = frame_at(NODE, location)

    assert (frame.symbol, frame.file, frame.line) == ("price", path, line)
