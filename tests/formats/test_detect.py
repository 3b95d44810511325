"""Detection of a profile's format from its content."""

from __future__ import annotations

import pytest
from hypothesis import given

from kvtop.formats.detect import Format, UnknownFormatError, detect
from kvtop.formats.folded import write_folded
from kvtop.formats.pprof import write_pprof
from kvtop.formats.speedscope import write_speedscope
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack_counts
from tests.profiles import profile_from


@given(STACKS.filter(bool))
def test_every_format_that_kvtop_writes_is_detected(stacks: Stacks) -> None:
    table = StackTable()
    counts = stack_counts(table, stacks)
    assert detect(write_speedscope({"": counts}, table, "t").encode()) is Format.SPEEDSCOPE
    assert detect(write_pprof(profile_from({"": counts}, table, ProfileMeta("")))) is Format.PPROF
    if folded := write_folded(counts, table):
        assert detect(folded.encode()) is Format.FOLDED


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        (b"PERFILE2\x10\0\0\0\0\0\0\0", Format.PERF_DATA),
        (b"\n\n# py-spy\nmain (a.py:3);f (b.py) 12\n", Format.FOLDED),
        (b"a;b;c 1.5\r\n", Format.FOLDED),
        (b"[unknown];main 5\n", Format.FOLDED),
        (b"<module> (a.py:1) 5\n", Format.FOLDED),
        (b"{lambda()#1};main 5\n", Format.FOLDED),
        (b"java;a b 12.34: 5\n", Format.FOLDED),
        (b"12.34: 3 x:;main 5\n", Format.FOLDED),
        (b"#private;call 5\n", Format.FOLDED),
        (b"x 1 [000] 1.5:  100 cycles:u: \n\t 4005 main+0x3 (/bin/x)\n\n", Format.PERF_SCRIPT),
        (b"x 1/2 1.5: cycles:  4005 main (/bin/x)\n", Format.PERF_SCRIPT),
        (b"# ========\n# hostname : h\n", Format.PERF_SCRIPT),
        (b'  {"$schema": "https://www.speedscope.app/x"}', Format.SPEEDSCOPE),
    ],
)
def test_formats_of_other_programs_are_detected(head: bytes, expected: Format) -> None:
    assert detect(head) is expected


@pytest.mark.parametrize(
    ("head", "message"),
    [
        (b"<!DOCTYPE html><html><title>a report</title></html>", "another program"),
        (b"Attaching 1 probe...\n@[\n    main+2\n]: 12\n", "bpftrace"),
        (b"a.txt".ljust(257, b"\0") + b"ustar\x0000", "tar"),
        (b"Error: exit status 1\n", "kvtop reads"),
        (b"goroutine profile: total 5\n3 @ 0x43a1 0x45b2\n", "debug="),
        (b"Period: 100\nSamples:\ncpu/nanoseconds\n    1   100: 1 2 3 \n", "kvtop reads"),
        (b"         5 function calls in 0.001 seconds\n", "kvtop reads"),
        (b"\n        12      context-switches      #    9.720/sec\n", "kvtop reads"),
        (b"MOJ\x03\x01austin\x003.7.0\0", "mojo2austin"),
        (b"\x7fELF\x02\x01\x01\0\0\0", "binary"),
        (b'{"traceEvents":[]}', "Chrome"),
        (b'[{"args":{"line":1},"name":"f","ph":"B","pid":1,"ts":9}]', "Chrome"),
        (b"Dear reader,\n", "kvtop reads"),
        (
            b"COST CENTRE  MODULE  entries\n\nMAIN  MAIN  337 0\n CAF  GHC.IO  426 0\n",
            "kvtop reads",
        ),
    ],
)
def test_an_unsupported_file_is_identified_in_the_error(head: bytes, message: str) -> None:
    with pytest.raises(UnknownFormatError, match=message):
        detect(head)
