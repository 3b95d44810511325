"""The Firefox Profiler format: consistent tables, and samples with their real times."""

from __future__ import annotations

import gzip
import json
from collections import Counter
from pathlib import Path
from typing import Any

from hypothesis import given

from kvtop.cli.main import main
from kvtop.events import Role, StackSample
from kvtop.formats.firefox import write_firefox, write_firefox_counts
from kvtop.formats.read import open_profile
from kvtop.formats.write import OutputFormat, render
from kvtop.profile.frames import NO_STACK
from kvtop.profile.model import Split
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from tests.factories.compared import SyntheticRun
from tests.factories.stacks import STACKS, Stacks, stack_counts, symbols_of
from tests.formats.test_foreign_profiles import firefox
from tests.profile.test_ring import Row, fill, sample_rows
from tests.profiles import profile_from

TABLES = ("samples", "stackTable", "frameTable", "funcTable", "resourceTable", "markers")


def write(ring: SampleRing) -> Any:
    return json.loads(write_firefox(ring, "kvtop", wall_offset=1000.0, interval=0.01))


def read(thread: Any) -> list[tuple[float, tuple[str, ...]]]:
    """Check a thread's tables, and return the time and root-first symbols of each sample."""
    for name in TABLES:
        table = thread[name]
        columns = [column for column in table.values() if isinstance(column, list)]
        assert {len(column) for column in columns} <= {table["length"]}, name
    stacks, frames, functions = (thread[name] for name in ("stackTable", "frameTable", "funcTable"))
    result = []
    for time, row in zip(thread["samples"]["time"], thread["samples"]["stack"], strict=True):
        names = []
        while row is not None:
            function = frames["func"][stacks["frame"][row]]
            names.append(thread["stringArray"][functions["name"][function]])
            caller_row = stacks["prefix"][row]
            assert caller_row is None or caller_row < row  # The format requires this order.
            row = caller_row
        result.append((time, () if names == [NO_STACK] else tuple(names[::-1])))
    return result


@given(rows=sample_rows())
def test_every_sample_is_written_with_its_time(rows: list[Row]) -> None:
    ring = SampleRing(StackTable(), seconds=100)
    samples = fill(ring, rows)
    data = write(ring)
    expected: dict[tuple[str, str, int], Counter[tuple[float, tuple[str, ...]]]] = {}
    for sample, label, _ in samples:
        names = symbols_of(ring.table, sample.stack)
        key = f"{label} {sample.comm}", str(sample.pid), sample.tid
        time = round((sample.time - samples[0][0].time) * 1000, 6)
        expected.setdefault(key, Counter())[time, names] += 1
    assert {
        (thread["name"], thread["pid"], thread["tid"]): Counter(
            (round(time, 6), names) for time, names in read(thread)
        )
        for thread in data["threads"]
    } == expected
    if samples:
        assert data["meta"]["startTime"] == (samples[0][0].time + 1000.0) * 1000
    assert data["meta"]["preprocessedProfileVersion"] == 47


def test_kinds_are_categories_and_objects_are_resources() -> None:
    ring = SampleRing(StackTable())
    table = ring.table
    frames = [table.frame_id("py::run:/srv/core.py", ""), table.frame_id("read", "/l/libc.so.6")]
    ring.append(StackSample(5.0, 1, 1, "c", "e", 1, table.stack_id(frames)), "n", Role.OTHER)
    data = write(ring)
    (thread,) = data["threads"]
    names = [
        data["meta"]["categories"][index]["name"] for index in thread["stackTable"]["category"]
    ]
    assert names == ["managed", "native"]
    strings = thread["stringArray"]
    assert [strings[index] for index in thread["resourceTable"]["name"]] == ["core.py", "libc.so.6"]
    assert strings[thread["funcTable"]["fileName"][0]] == "/srv/core.py"


@given(STACKS, STACKS)
def test_stack_counts_keep_their_weights_and_are_marked_as_untimed(
    named: Stacks, unnamed: Stacks
) -> None:
    table = StackTable()
    groups = {"node0": stack_counts(table, named), "": stack_counts(table, unnamed)}
    data = json.loads(write_firefox_counts(groups, table, "title", "ms"))
    assert [thread["name"] for thread in data["threads"]] == [
        "node0 (no times)",
        "title (no times)",
    ]
    for thread, stacks in zip(data["threads"], (named, unnamed), strict=True):
        weights = thread["samples"]["weight"] or []
        result: Counter[tuple[str, ...]] = Counter()
        for (_, names), weight in zip(read(thread), weights, strict=True):
            result[names] += weight
        assert result == Counter(stacks)
        assert thread["samples"]["weightType"] == "tracing-ms"


def test_samply_symbol_file_symbolizes_the_addresses(tmp_path: Path) -> None:
    """The library has two functions. A third is inlined into the second."""
    data = json.loads(firefox({"stack": [1, 2, 1], "weight": None}, shared=True))
    data["meta"]["symbolicated"] = False
    data["libs"] = [{"breakpadId": "DFB8E43AF2423D73A453AEB6A777EF750"}]
    data["shared"]["resourceTable"]["lib"] = [0]
    data["shared"]["funcTable"]["resource"] = [0, 0, -1]
    data["shared"]["frameTable"]["address"] = [16, 32, -1]
    path = tmp_path / "profile.json.gz"
    path.write_bytes(gzip.compress(json.dumps(data).encode()))
    assert "is unsymbolized" in open_profile(str(path)).notes[0]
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
    symbols_file = tmp_path / "profile.json.syms.json"
    symbols_file.write_text(json.dumps(names))
    profile = open_profile(str(path))
    export = profile_from(profile.groups(Split.NONE), profile.table, profile.meta)
    assert render(OutputFormat.FOLDED, export).decode().splitlines() == [
        "main;acme::read();copy 2",
        "main;f (/x/c.py:7) 1",
    ]
    assert profile.notes == []
    symbols_file.write_text('{"string_table": 3}')
    assert "is unsymbolized" in open_profile(str(path)).notes[0]


def test_samples_are_weighted_if_the_rate_fell_during_the_run(tmp_path: Path) -> None:
    run = SyntheticRun(1, seconds=4, seconds_at_full_rate=2).write(tmp_path / "run.kvtop")

    assert main(["flame", str(run), "-o", str(tmp_path / "run.firefox.json")]) == 0

    threads = json.loads((tmp_path / "run.firefox.json").read_text())["threads"]
    assert {thread["samples"]["weightType"] for thread in threads} == {"tracing-ms"}
    assert {weight for thread in threads for weight in thread["samples"]["weight"]} == {2.0, 6.0}
