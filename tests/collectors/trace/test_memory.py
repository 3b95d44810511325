"""Tests parsing the reports and the event list of perf mem."""

from __future__ import annotations

import asyncio
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.trace.memory import MemoryAccesses, explain_list, parse_report
from kvtop.model.events.trace import TraceReading
from tests.collectors.helpers import FIXTURES, processes, until
from tests.environment import needs_perf
from tests.faults.helpers import put_before_perf


def test_a_report_by_data_source_is_parsed() -> None:
    rows = parse_report((FIXTURES / "perf_mem_sources.recorded.txt").read_text())
    assert [(row.share, row.samples, row.access) for row in rows] == [
        (44.23, 267, "LFB or LFB hit"),
        (18.87, 111, "L3 or L3 hit"),
        (15.19, 78, "Local RAM or RAM hit"),
        (13.38, 77, "L2 or L2 hit"),
        (8.34, 123, "L1 or L1 hit"),
    ]


def test_a_report_with_functions_is_parsed() -> None:
    rows = parse_report((FIXTURES / "perf_mem_functions.constructed.txt").read_text())
    columns = [(row.samples, row.access, row.symbol, row.object) for row in rows]
    assert columns == [
        (120, "L1 or L1 hit", "std::map<int, long>::find", "kvd"),
        (31, "Local RAM or RAM hit", "copy_user_generic", "[kernel.kallsyms]"),
        (2, "N/A", "0x00007f3c", "libc.so.6"),
    ]


@given(st.text(alphabet=st.characters(codec="utf-8")))
def test_arbitrary_text_gives_printable_rows(text: str) -> None:
    for row in parse_report(f"    12.50%   7  {text}\n{text}\n  3.00%  1  L1 hit  [.] {text}  lib"):
        assert (row.access + row.symbol + row.object).isprintable()
        assert 0 <= row.share <= 100


def test_the_event_list_shows_whether_perf_mem_is_supported() -> None:
    # Recorded on a virtual machine without PEBS, perf 6.1.
    message = explain_list(255, "failed: memory events not supported\n")
    assert message.startswith("This machine cannot sample memory accesses") and message.endswith(
        "."
    )
    assert explain_list(0, "ldlat-loads  : available\nldlat-stores : available\n") == ""
    assert "sudo" in explain_list(255, "Permission denied")


PERF_WITHOUT_HARDWARE = """
import os, sys
arguments = sys.argv[1:]
if arguments[:2] == ["mem", "record"]:
    if "list" in arguments:
        sys.exit()
    assert "-p" not in arguments, "perf mem takes -p for --phys-data"
    arguments = ["record", "-d", "-e", "cpu-clock", *arguments[2:]]
os.execv(REAL, [REAL, *arguments])
"""
"""It samples a timer in place of memory accesses. The report is perf's own."""
PARENT_OF_GZIPS = """
import subprocess, time
while True:
    subprocess.run("head -c 2M /dev/urandom | gzip >/dev/null", shell=True)
    sum(range(3_000_000))
"""


@pytest.mark.live
@needs_perf
async def test_the_table_has_only_the_targets_and_not_their_new_children(tmp_path, monkeypatch):
    put_before_perf(tmp_path, PERF_WITHOUT_HARDWARE, monkeypatch)
    events = []
    with processes([sys.executable, "-c", PARENT_OF_GZIPS]) as (parent,):
        collector = asyncio.create_task(MemoryAccesses([parent.pid]).run(events.append))
        [reading, *_] = await until(lambda: [one for one in events if type(one) is TraceReading])
        collector.cancel()
        await asyncio.wait([collector])

    assert "gzip" not in {row.object for row in reading.rows}
    assert sum(row.share for row in reading.rows) == pytest.approx(100, abs=5)
