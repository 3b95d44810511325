"""Conversion of perf script output with different fields, whitespace and chunk sizes."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvtop.collectors.perf.script.parser import ScriptParser
from kvtop.formats.detect import Format, detect
from kvtop.formats.perf.text import PerfText
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import symbols_of

HEADER = b"""\
# ========
# captured on    : Mon Nov 23 15:10:15 2026
# hostname : box
# os release : 6.1.0
# cmdline : /usr/bin/perf record -F 999 -- python -c\x20
for n in range(3):
    print(n)
# event : name = cycles:P, , id = { 1 }, { sample_period, sample_freq } = 999, freq = 1
# ========
#
"""
FRAMES = b"\t    4005d0 leaf+0x10 (/bin/x)\n\t    4004b0 main+0x3 (/bin/x)\n\n"
HEADS = {
    "default": b"my prog   12 [001]  5.250000:     250 cycles:P: \n",
    "process and thread": b"my prog   11/12    5.250000:     250 cycles:P: \n",
    "mode": b"my prog   12 [001] U   5.250000:     250 cycles:P: \n",
    "irq flags": b"my prog   11/12    [001] d..2.  5.250000:     250 cycles:P: \n",
    "no period": b"my prog 12 5.250000: cycles:P: \n",
    "the fields that kvtop asks for": b"my prog   11/12    5.250000001:   250 cycles:P: \n",
    "tracepoint": b"my prog 12 [001] 5.25: sched:sched_switch: comm=a pid=3 ==> x\n",
}
Row = tuple[str, int, float, str, list[str]]


def read(text: bytes, size: int = 1 << 20) -> tuple[list[Row], PerfText, int]:
    """Convert and parse text in chunks of ``size`` bytes.

    Return a row of (comm, TID, time, event, root-first symbols) for each sample, the converter, and
    the number of malformed samples.
    """
    table = StackTable()
    parser, converter = ScriptParser(table), PerfText()
    samples = []
    for start in range(0, len(text), size):
        samples += parser.feed(converter.feed(text[start : start + size]))
    samples += parser.feed(converter.end())
    rows = [
        (sample.comm, sample.tid, sample.time, sample.event, list(symbols_of(table, sample.stack)))
        for sample in samples
    ]
    return rows, converter, parser.malformed


@pytest.mark.parametrize("head", HEADS)
@pytest.mark.parametrize("preamble", [b"", HEADER])
def test_every_header_layout_is_parsed(head: str, preamble: bytes) -> None:
    event = "sched:sched_switch" if head == "tracepoint" else "cycles"
    rows, converter, malformed = read(preamble + 2 * (HEADS[head] + FRAMES))
    assert malformed == 0
    assert len(rows) == 2
    for comm, tid, time, actual, names in rows:
        assert (comm, tid, actual, names) == ("my prog", 12, event, ["main", "leaf"])
        assert time == pytest.approx(5.25)
    assert converter.has_periods is (head not in ("no period", "tracepoint"))


def test_the_file_header_becomes_metadata() -> None:
    _, converter, _ = read(HEADER + HEADS["default"] + FRAMES)
    assert converter.metadata["hostname"] == "box"
    assert converter.metadata["os release"] == "6.1.0"
    assert converter.metadata["cmdline"] == "/usr/bin/perf record -F 999 -- python -c" + 5 * " ***"
    assert converter.frequency == "999 Hz"


@given(st.sampled_from(sorted(HEADS)), st.integers(1, 80), st.booleans())
def test_the_chunk_size_does_not_matter(head: str, size: int, preamble: bool) -> None:
    text = (HEADER if preamble else b"") + (HEADS[head] + FRAMES) * 3
    assert read(text, size)[0] == read(text)[0] != []


@example(b"\x0b")
@example(b"\t0")  # This is the line of a caller that has only an address.
@given(st.binary(max_size=400))
def test_any_bytes_are_read_without_an_error(data: bytes) -> None:
    read(data)
    rows, _, _ = read(HEADS["default"] + FRAMES + data + b"\n\n" + HEADS["default"] + FRAMES)
    assert rows[0][4][-2:] == rows[-1][4] == ["main", "leaf"]


RECORDS = b"""\
PERF_RECORD_FINISHED_ROUND
ls     0     0.000000: PERF_RECORD_MMAP2 11/12: [0x7f01(0x26) @ 0x1000 fe:00 338944 0]: r-xp /bin/x
ls    12 [001]     5.100000: PERF_RECORD_COMM exec: ls:11/12
ls    12     5.100000: PERF_RECORD_FORK(12:12):(11:11)
"""


@pytest.mark.parametrize("head", HEADS)
def test_side_band_records_and_source_lines_are_ignored(head: str) -> None:
    sample = HEADS[head] + FRAMES.replace(b")\n", b")\n  clock_gettime.c:38\n", 1)
    sample = sample.replace(b")\n\n", b")\n  libc.so.6[2724a]\n\n")
    assert sample.count(b"\n  ") == 2
    rows, _, malformed = read(RECORDS + 2 * (sample + RECORDS))
    assert malformed == 0
    assert [(comm, names) for comm, *_, names in rows] == [("my prog", ["main", "leaf"])] * 2


SAMPLE = b"app  7497/7498   234.100000:     250000 cycles:u: \n" + FRAMES


@pytest.mark.parametrize(
    ("head", "thread"),
    [
        (b"worker 1  7501   5.25:     250000 cycles:u: ", ("worker 1", 7501)),
        (b"Thread 7 9  7501   5.25:     250000 cycles:u: ", ("Thread 7 9", 7501)),
        (b"kworker/0:1  75/75   5.25:     250000 cycles:u: ", ("kworker/0:1", 75)),
        (b"conn [3] 12 12/34  [001]   5.25:     250000 cycles:u: ", ("conn [3] 12", 34)),
        (b"a: b 7501 [001] U   5.25:     250000 cycles:u: ", ("a: b", 7501)),
        (b" 7501   5.25:     250000 cycles:u: ", ("", 7501)),
        (b"#worker -1   5.25:     250000 cycles:u: ", ("#worker", -1)),
    ],
)
def test_a_thread_may_have_any_name(head: bytes, thread: tuple[str, int]) -> None:
    rows, converter, _ = read(3 * (head + b"\n" + FRAMES))
    assert [(comm, tid) for comm, tid, *_ in rows] == [thread] * 3 and not converter.skipped


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        (b"app  7497/7498   234.100000: ", ("app", 7498, "[unknown]")),
        (b"app   234.100000: cycles:P: ", ("app", 0, "cycles")),
        (b"app   234.100000:   10101010 ", ("app", 0, "[unknown]")),
        (b"7498   234.100000: cycles:P: ", ("", 7498, "cycles")),
        (b"app  7498   10101010 cycles:P: ", ("app", 7498, "cycles")),
        (b"app   10101010 cycles:P: ", ("app", 0, "cycles")),
        (b"app  7498 ", ("app", 7498, "[unknown]")),
        (b"app ", ("app", 0, "[unknown]")),
        (b"", ("", 0, "[unknown]")),
    ],
)
@pytest.mark.parametrize("fields", ["ip,sym,dso", "ip,sym"])
def test_any_subset_of_header_fields_is_accepted(
    head: bytes, expected: tuple[str, int, str], fields: str
) -> None:
    frames = FRAMES if fields == "ip,sym,dso" else FRAMES.replace(b" (/bin/x)", b"")
    rows, converter, _ = read(3 * (head + b"\n" + frames))
    actual = [(comm, tid, event, names) for comm, tid, _, event, names in rows]
    assert actual == [(*expected, ["main", "leaf"])] * 3 and not converter.skipped


MESSAGES = [
    b"WARNING: The perf.data file's data size field is 0 which is unexpected.\n",
    b"Warning:\nProcessed 120 events and lost 3 chunks!\n\nCheck IO/CPU overload!\n\n",
    b" instruction trace error type 1 time 5.250000001 cpu 1 pid 7 tid 7 ip 0x4005d0 code 6: x\n",
    b"Failed to open /tmp/perf-7497.map, continuing without symbols\n",
    b"addr2line: vdso: could not read first record\n",
]


@pytest.mark.parametrize("message", MESSAGES)
@pytest.mark.parametrize("head", ["default", "process and thread", "tracepoint"])
@pytest.mark.parametrize(("position", "samples"), [("before", 1), ("between", 2), ("inside", 1)])
def test_warnings_from_perf_are_skipped_and_counted(
    message: bytes, head: str, position: str, samples: int
) -> None:
    sample = HEADS[head] + FRAMES
    texts = {
        "before": message + sample,
        "between": sample + message + sample,
        "inside": sample.replace(b"\n", b"\n" + message, 2),
    }

    rows, converter, malformed = read(texts[position])

    assert [names for *_, names in rows] == [["main", "leaf"]] * samples
    assert malformed == 0
    assert converter.skipped
    assert converter.first_skipped in message.decode()


def test_a_repeated_file_header_is_ignored() -> None:
    sample = HEADS["default"] + FRAMES
    rows, converter, _ = read(
        HEADER.replace(b"\nfor n in range(3):\n    print(n)", b"") * 2 + sample
    )
    assert len(rows) == 1 and not converter.skipped


def test_a_header_between_samples_is_ignored_and_a_cut_off_line_is_skipped() -> None:
    sample = HEADS["default"] + FRAMES
    rows, converter, _ = read(sample + HEADER.partition(b"# cmdline")[0] + 2 * sample + sample[:9])
    assert len(rows) == 3 and converter.skipped == 1


def test_a_damaged_header_loses_only_its_own_sample() -> None:
    sample = HEADS["default"] + FRAMES
    rows, _, malformed = read(sample + b"my prog 1\xff\xfe\n" + FRAMES + sample)
    assert [names for *_, names in rows] == [["main", "leaf"]] * 2 and malformed == 1


@pytest.mark.parametrize(
    ("tab", "space"),
    [
        ("        ", " "),
        ("  ", " "),
        ("", " "),
        ("\t", "\xa0"),
        ("\xa0\xa0", "\xa0"),
        ("\u2003", " "),
    ],
)
@pytest.mark.parametrize("line_end", ["\n", " \n"])
def test_changed_whitespace_is_tolerated(tab: str, space: str, line_end: str) -> None:
    text = 2 * SAMPLE.decode()
    text = text.replace(" ", space).replace("\t", tab).replace("\n", line_end)
    rows, converter, malformed = read(text.encode())
    assert rows == read(2 * SAMPLE)[0] and len(rows) == 2
    assert (converter.skipped, malformed) == (0, 0)


@pytest.mark.parametrize("indent", [b"\t", b"    "])
def test_indented_text_is_read(indent: bytes) -> None:
    text = b"".join(indent + line for line in (2 * SAMPLE).splitlines(keepends=True))
    assert read(text)[0] == read(2 * SAMPLE)[0]


_PAGES = b"               0 N/A 2M\n"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"my prog 12 5.25:  250 cycles:P:                0               0\n", b"\n"),
        (
            b"my prog 12 5.25:  250 cycles:P:      7ffd1234abcd         5080021 |OP LOAD|LVL L1 hit"
            b"|SNP None|TLB L1 or L2 hit|LCK No|BLK  N/A               12        12340000\n",
            b"\n",
        ),
        (b"my prog 12 5.25:  250 cycles:P: \n", _PAGES),
        (b"my prog 12 5.25:  250 cycles:P: \n", b"  :0\n\n"),
        (b"   12 \n", b"\n"),
        (b"               0\n", b"\n"),
    ],
)
def test_data_addresses_and_other_numbers_are_not_frames(before: bytes, after: bytes) -> None:
    rows, _, malformed = read(3 * (before + FRAMES[:-1] + after))
    assert [names for *_, names in rows] == [["main", "leaf"]] * 3 and malformed == 0


@pytest.mark.parametrize("end", [b" (/bin/x)\n", b"\n"])
@pytest.mark.parametrize(
    "head",
    [
        b"  my prog 12 5.25:  250 cycles:P:                0 ",
        b"  my prog 12 5.25:  250 cpu/mem-loads/P:  ffff8b0012345678  5080184 |OP LOAD|LVL L1 hit"
        b"|SNP None|TLB L1 hit|LCK No|BLK  N/A                7               0 ",
        b"  my prog 12 cycles:P:                0 ",
        b"  my prog  ",
        b"cycles:P:  ",
        b"               0 ",
    ],
)
def test_a_frame_in_the_header_is_found_after_numeric_fields(head: bytes, end: bytes) -> None:
    text = head + b"ffffffff8158c3f5 add" + end + head + b"    55600106bbd4 f1" + end
    assert detect(text) is Format.PERF_SCRIPT
    assert [names for *_, names in read(text)[0]] == [["add"], ["f1"]]


@pytest.mark.parametrize(
    "line",
    [
        b"  my prog 12 5.25: 250 cycles:P:  4005d0 leaf+0x1 (/bin/x)               0 N/A 4K\n",
        b"  my prog 12 5.25: kmem:x: page=0x1 order=0 ffffffff8167b82c leaf ([kernel.kallsyms])\n",
    ],
)
def test_fields_around_a_frame_in_the_header_are_not_part_of_its_name(line: bytes) -> None:
    assert [names for *_, names in read(2 * line)[0]] == [["leaf"]] * 2


def test_a_file_cut_inside_a_frame_loses_at_most_its_last_sample() -> None:
    sample = HEADS["default"] + FRAMES
    for size in range(sample.index(b"\t") + 1, len(sample) - 3):
        rows, converter, malformed = read(2 * sample + sample[:size])
        assert {tuple(names) for *_, names in rows} <= {("main", "leaf"), ("leaf",)}, size
        assert malformed == 0 and len(rows) in (2, 3) and converter.skipped <= 1


def test_the_last_sample_needs_no_final_newline() -> None:
    sample = HEADS["default"] + FRAMES
    without_end = sample.rstrip(b"\n")
    assert len(read(sample + without_end)[0]) == 2
    assert len(read(without_end.replace(b" (/bin/x)", b""))[0]) == 1
