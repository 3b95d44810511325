"""The Firefox profile: tables that fit together, and the samples with their real times."""

from __future__ import annotations

import gzip
import json
from collections import Counter
from pathlib import Path
from typing import Any

from hypothesis import given

from kvtop.events import Role, StackSample
from kvtop.formats.firefox import write_firefox, write_firefox_fold
from kvtop.formats.model import ExportData, Split
from kvtop.formats.read import open_profile
from kvtop.formats.write import OutputFormat, render
from kvtop.profile.frames import NO_STACK
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, fold
from tests.formats.test_elsewhere import firefox
from tests.profile.test_ring import Row, fill, sample_rows

TABLES = ("samples", "stackTable", "frameTable", "funcTable", "resourceTable", "markers")


def write(ring: SampleRing) -> Any:
    return json.loads(write_firefox(ring, "kvtop", wall_offset=1000.0, interval=0.01))


def read(thread: Any) -> list[tuple[float, tuple[str, ...]]]:
    """(time, root first symbols) of every sample."""
    for name in TABLES:
        table = thread[name]
        columns = [column for column in table.values() if isinstance(column, list)]
        assert {len(column) for column in columns} <= {table["length"]}, name
    stacks, frames, functions = (thread[n] for n in ("stackTable", "frameTable", "funcTable"))
    found = []
    for time, end in zip(thread["samples"]["time"], thread["samples"]["stack"], strict=True):
        names = []
        while end is not None:
            function = frames["func"][stacks["frame"][end]]
            names.append(thread["stringArray"][functions["name"][function]])
            before = stacks["prefix"][end]
            assert before is None or before < end  # the format asks for this order
            end = before
        found.append((time, () if names == [NO_STACK] else tuple(names[::-1])))
    return found


@given(rows=sample_rows())
def test_every_sample_is_there_at_its_time(rows: list[Row]) -> None:
    ring = SampleRing(StackTable(), seconds=100)
    kept = fill(ring, rows)
    data = write(ring)
    expected: dict[tuple[str, str, int], Counter[tuple[float, tuple[str, ...]]]] = {}
    for sample, label, _ in kept:
        names = tuple(ring.table.frame(f).symbol for f in ring.table.frames(sample.stack))
        key = f"{label} {sample.comm}", str(sample.pid), sample.tid
        time = round((sample.time - kept[0][0].time) * 1000, 6)
        expected.setdefault(key, Counter())[time, names] += 1
    assert {
        (t["name"], t["pid"], t["tid"]): Counter((round(at, 6), names) for at, names in read(t))
        for t in data["threads"]
    } == expected
    if kept:
        assert data["meta"]["startTime"] == (kept[0][0].time + 1000.0) * 1000
    assert data["meta"]["preprocessedProfileVersion"] == 47


def test_kinds_are_categories_and_objects_are_resources() -> None:
    ring = SampleRing(StackTable())
    table = ring.table
    frames = [table.frame_id("py::run:/srv/core.py", ""), table.frame_id("read", "/l/libc.so.6")]
    ring.append(StackSample(5.0, 1, 1, "c", "e", 1, table.stack_id(frames)), "n", Role.OTHER)
    data = write(ring)
    (thread,) = data["threads"]
    names = [data["meta"]["categories"][c]["name"] for c in thread["stackTable"]["category"]]
    assert names == ["Python", "native"]
    strings = thread["stringArray"]
    assert [strings[at] for at in thread["resourceTable"]["name"]] == ["core.py", "libc.so.6"]
    assert strings[thread["funcTable"]["fileName"][0]] == "/srv/core.py"


@given(STACKS, STACKS)
def test_a_fold_has_its_weights_and_says_that_it_knows_no_times(one: Stacks, two: Stacks) -> None:
    table = StackTable()
    groups = {"node0": fold(table, one), "": fold(table, two)}
    data = json.loads(write_firefox_fold(groups, table, "title", "ms"))
    assert [t["name"] for t in data["threads"]] == ["node0 (no times)", "title (no times)"]
    for thread, stacks in zip(data["threads"], (one, two), strict=True):
        weights = thread["samples"]["weight"] or []
        found: Counter[tuple[str, ...]] = Counter()
        for (_, names), weight in zip(read(thread), weights, strict=True):
            found[names] += weight
        assert found == Counter(stacks)
        assert thread["samples"]["weightType"] == "tracing-ms"


def test_names_that_samply_wrote_beside_the_addresses(tmp_path: Path) -> None:
    """Two functions of one library, the second with another inlined at its address."""
    data = json.loads(firefox({"stack": [1, 2, 1], "weight": None}, shared=True))
    data["meta"]["symbolicated"] = False
    data["libs"] = [{"breakpadId": "DFB8E43AF2423D73A453AEB6A777EF750"}]
    data["shared"]["resourceTable"]["lib"] = [0]
    data["shared"]["funcTable"]["resource"] = [0, 0, -1]
    data["shared"]["frameTable"]["address"] = [16, 32, -1]
    path = tmp_path / "profile.json.gz"
    path.write_bytes(gzip.compress(json.dumps(data).encode()))
    assert "have no names" in open_profile(str(path)).notes[0]
    inlined = [{"function": 2, "file": 3, "line": 4}, {"function": None, "file": 3, "line": 9}]
    names = {
        "string_table": ["main", "_ZN4acme4readEv", "copy", "/src/a.cc"],
        "data": [
            {
                "debug_name": "libx.so",
                "debug_id": "dfb8e43a-f242-3d73-a453-aeb6a777ef75",
                "code_id": "",
                "symbol_table": [
                    {"rva": 8, "symbol": 0},
                    {"rva": 30, "symbol": 1, "frames": inlined},
                ],
                "known_addresses": [[16, 0], [32, 1]],
            }
        ],
    }
    beside = tmp_path / "profile.json.syms.json"
    beside.write_text(json.dumps(names))
    profile = open_profile(str(path))
    content = ExportData(profile.groups(Split.NONE), profile.table, profile.meta)
    assert render(OutputFormat.FOLDED, content).decode().splitlines() == [
        "main;acme::read();copy 2",
        "main;f (/x/c.py:7) 1",
    ]
    assert profile.notes == []
    beside.write_text('{"string_table": 3}')
    assert "have no names" in open_profile(str(path)).notes[0]
