"""Opening of profiles in every format, and the errors and notes that result."""

from __future__ import annotations

import gzip
import re
import struct
import subprocess
from pathlib import Path

import pytest

from kvtop.formats.model import ProfileError, ReadOptions
from kvtop.formats.read import open_profile
from kvtop.formats.recording.reader import Recording
from kvtop.formats.write import OutputFormat, render
from kvtop.model.events import PipelineStats, SampleBatch, StackSample
from kvtop.model.profile.model import Profile, Split
from kvtop.model.profile.stacks import StackTable
from tests.environment import needs_perf
from tests.factories.perf_data import perf_data, record
from tests.factories.recordings import STARTED, write
from tests.factories.stacks import symbols_of
from tests.formats.test_foreign_profiles import perf, pprof
from tests.formats.test_perf_text import FRAMES, HEADER, HEADS
from tests.formats.test_pprof import PROFILE
from tests.profiles import profile_from

FOLDED = "_start;main;work 3\n_start;main;rest 1\n"


def symbols(profile: Profile, split: Split = Split.NONE) -> dict[str, dict[tuple[str, ...], int]]:
    """Return the weight of each stack, as root-first symbols, by group."""
    table = profile.table
    return {
        group: {symbols_of(table, stack): weight for stack, weight in counts.items()}
        for group, counts in profile.groups(split).items()
    }


def write_file(tmp_path: Path, name: str, data: bytes | str) -> str:
    path = tmp_path / name
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    return str(path)


def test_gzipped_text_is_decompressed(tmp_path: Path) -> None:
    first = open_profile(write_file(tmp_path, "a", FOLDED))
    data = gzip.compress(FOLDED.encode())
    assert symbols(open_profile(write_file(tmp_path, "b", data))) == symbols(first)


def test_a_truncated_gzip_file_is_rejected(tmp_path: Path) -> None:
    data = gzip.compress(FOLDED.encode())
    with pytest.raises(ProfileError, match=r"damaged|not a profile"):
        open_profile(write_file(tmp_path, "c", data[:-9]))


def perf_text(*names: str) -> bytes:
    return b"".join(b"%b 12/13 1.5: 250 cycles: \n" % name.encode() + FRAMES for name in names)


def test_perf_text_is_split_by_command_process_or_thread(tmp_path: Path) -> None:
    other = perf_text("a").replace(b"12/13", b"20/20")
    profile = open_profile(write_file(tmp_path, "x", perf_text("a", "b", "a") + other))
    path = ("main", "leaf")
    assert symbols(profile) == {"": {path: 4}}
    assert symbols(profile, Split.COMMAND) == {"a": {path: 3}, "b": {path: 1}}
    assert symbols(profile, Split.PROCESS) == {"a (12)": {path: 3}, "a (20)": {path: 1}}
    assert symbols(profile, Split.THREAD) == {
        "a (13)": {path: 2},
        "b (13)": {path: 1},
        "a (20)": {path: 1},
    }
    assert profile.splits == [Split.NONE, Split.COMMAND, Split.PROCESS, Split.THREAD]
    assert open_profile(write_file(tmp_path, "y", perf_text("a"))).splits == [Split.NONE]


def test_the_first_event_is_shown_and_the_others_are_named(tmp_path: Path) -> None:
    name = write_file(
        tmp_path, "x", perf_text("a", "a") + perf_text("a").replace(b"cycles", b"faults")
    )
    profile = open_profile(name)
    assert sum(symbols(profile)[""].values()) == 2
    assert any("--event" in note and "faults" in note for note in profile.notes)
    other = open_profile(name, ReadOptions(event="faults"))
    assert (sum(symbols(other)[""].values()), other.meta.event) == (1, "page-faults")
    with pytest.raises(ProfileError, match="it has cycles, page-faults"):
        open_profile(name, ReadOptions(event="misses"))


def test_the_note_about_other_events_has_a_limited_length(tmp_path: Path) -> None:
    data = b"".join(perf_text("a").replace(b"cycles", b"event%d" % number) for number in range(300))
    assert all(len(note) < 500 for note in open_profile(write_file(tmp_path, "x", data)).notes)


def test_without_a_header_the_event_with_most_samples_is_shown(tmp_path: Path) -> None:
    # The first sample of a program is a page fault, whichever event was listed first.
    rare = perf_text("a").replace(b"cycles", b"faults")
    profile = open_profile(write_file(tmp_path, "x", rare + perf_text("a", "a")))
    assert profile.meta.event == "cycles"
    assert any("faults" in note for note in profile.notes)


def test_the_event_that_the_header_names_first_is_shown(tmp_path: Path) -> None:
    others = perf_text("a", "a", "a").replace(b"cycles", b"faults")
    profile = open_profile(write_file(tmp_path, "x", HEADER + others + perf_text("a")))
    assert (profile.meta.event, sum(symbols(profile)[""].values())) == ("cycles", 1)


def test_perf_text_without_times_is_read(tmp_path: Path) -> None:
    name = write_file(tmp_path, "x", perf_text("a", "b").replace(b" 1.5:", b"  "))
    samples: list[StackSample] = []
    profile = open_profile(name, sink=samples.extend)
    assert symbols(profile) == {"": {("main", "leaf"): 2}}
    assert samples == [] and profile.meta.event == "cycles"
    with pytest.raises(ProfileError, match="no timestamps"):
        open_profile(name, ReadOptions(end=1))


@pytest.mark.parametrize(
    ("data", "missing"),
    [
        (5 * HEADS["default"], "ip,+sym"),
        (5 * b"app 12 5.250000: \n", "ip,+sym"),
        (5 * b"app 12 5.250000: cycles:P: \n\t  4005d0\n\t  4004b0\n\n", "sym"),
        (5 * b"\n\tffffffff8158c3f5\n\t    55600106bbd4\n\n", "sym"),
    ],
)
def test_perf_text_without_stacks_says_which_field_is_missing(
    data: bytes, missing: str, tmp_path: Path
) -> None:
    with pytest.raises(ProfileError, match=rf"without -F, or add -F \+{re.escape(missing)}"):
        open_profile(write_file(tmp_path, "x", data))


def test_unknown_symbols_are_not_mistaken_for_a_missing_field(tmp_path: Path) -> None:
    data = HEADS["default"] + b"\t 4005d0 [unknown] ([unknown])\n\n"
    assert symbols(open_profile(write_file(tmp_path, "x", data))) == {"": {("[unknown]",): 1}}


def test_samples_without_call_graphs_are_not_called_truncated(tmp_path: Path) -> None:
    line = b"  ls 12 [000] 5.25: 99 cycles:P:  4005d0 leaf+0xd5 (/bin/x)\n"
    (note,) = open_profile(write_file(tmp_path, "x", 3 * line)).notes
    assert "perf record -g" in note


def test_samples_can_be_weighted_by_period(tmp_path: Path) -> None:
    name = write_file(tmp_path, "x", perf_text("a", "a"))
    profile = open_profile(name, ReadOptions(weight_by_period=True))
    assert symbols(profile) == {"": {("main", "leaf"): 500}}
    assert profile.meta.unit == "cycles"


def test_weighting_by_period_needs_periods(tmp_path: Path) -> None:
    without_periods = write_file(tmp_path, "y", HEADS["no period"] + FRAMES)
    with pytest.raises(ProfileError, match="period"):
        open_profile(without_periods, ReadOptions(weight_by_period=True))


def test_a_time_range_is_relative_to_the_first_sample(tmp_path: Path) -> None:
    heads = (b"p 7/8 %d.5: 1 cycles: \n" % second for second in (100, 101, 103))
    name = write_file(tmp_path, "x", b"".join(head + FRAMES for head in heads))
    profile = open_profile(name, ReadOptions(start=0.5, end=2))
    assert (sum(symbols(profile)[""].values()), profile.duration) == (1, 0)
    # A sample on the boundary of two ranges belongs to the later one.
    ranges = ReadOptions(end=1), ReadOptions(start=1, end=3), ReadOptions(start=3)
    assert [sum(symbols(open_profile(name, options))[""].values()) for options in ranges] == [
        1,
        1,
        1,
    ]


def test_perf_header_becomes_metadata(tmp_path: Path) -> None:
    profile = open_profile(write_file(tmp_path, "x", HEADER + HEADS["default"] + FRAMES))
    meta = profile.meta
    assert (meta.host, meta.kernel, meta.frequency) == ("box", "6.1.0", "999 Hz")
    assert "perf record" in meta.command


@pytest.mark.parametrize(
    ("call_graph", "advice"),
    [
        (b"fp", "record with --call-graph dwarf, or build"),
        (b"dwarf,16384", "record with --call-graph dwarf,65528, or fp"),
    ],
)
def test_the_advice_for_truncated_stacks_depends_on_the_call_graph_mode(
    call_graph: bytes, advice: str, tmp_path: Path
) -> None:
    header = HEADER.replace(b"-F 999", b"-F 999 --call-graph " + call_graph)
    # The root of FRAMES is main, which is not a thread entry point.
    (note,) = open_profile(write_file(tmp_path, "x", header + HEADS["default"] + FRAMES)).notes
    assert "100% of the stacks are truncated" in note and advice in note


def test_stacks_at_the_kernels_depth_limit_get_the_advice_to_raise_it(tmp_path: Path) -> None:
    text = HEADER + HEADS["default"] + b"\t11a2 recurse (/app)\n" * 127 + b"\n"
    (note,) = open_profile(write_file(tmp_path, "x", text)).notes
    assert "raise the sysctl kernel.perf_event_max_stack" in note


@pytest.mark.live
@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "is empty"),
        (b"\n \n", "is empty"),
        (gzip.compress(b"", mtime=0), "is empty"),
        (b"a;b 0\n", "has no samples"),
        (b"hello\nworld\n", "not a profile"),
        (b"a;b 3\nnonsense\n", "line 2"),
        (b"# ========\n# hostname : h\n# ========\n#\n", "has no samples"),
        (b"PERFILE2 and then nothing of use", "perf"),
        (b'{"shared": {"frames": []}, "profiles": [3]}', "speedscope"),
        (b'{"meta": {"preprocessedProfileVersion": 47}}', "Firefox Profiler"),
        (b'<svg class="kvtop"></svg>', "SVG image: open it in a browser"),
        (b"<svg><circle/></svg>", "in a browser"),
        (b"\x1f\x8b\x08 broken", "damaged"),
        (b"\xfd7zXZ\0\0\4", "xzcat"),
        (b"\x0a\x04\x08\x01\x10\x02\0", "pprof"),
    ],
)
def test_a_bad_file_gives_a_one_line_error(data: bytes, message: str, tmp_path: Path) -> None:
    with pytest.raises(ProfileError, match=message) as caught:
        open_profile(write_file(tmp_path, "bad\x1b[31m", data))
    assert str(caught.value).isprintable()
    assert str(caught.value).endswith(".")


def test_messages_among_folded_stacks_are_skipped_with_a_note(tmp_path: Path) -> None:
    profile = open_profile(write_file(tmp_path, "a.folded", b"a;b 3\nWarning: no symbols\na;c 4\n"))
    assert symbols(profile) == {"": {("a", "b"): 3, ("a", "c"): 4}}
    (note,) = profile.notes
    assert "1 of 3 lines" in note and "line 2" in note and "Warning" in note


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ProfileError, match="No such file"):
        open_profile(str(tmp_path / "none"))


def test_a_directory_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ProfileError, match="directory"):
        open_profile(str(tmp_path))


def test_options_that_a_format_does_not_support_are_rejected(tmp_path: Path) -> None:
    name = write_file(tmp_path, "a", FOLDED)
    with pytest.raises(ProfileError, match="omit --event"):
        open_profile(name, ReadOptions(event="cycles"))
    with pytest.raises(ProfileError, match="omit --weight"):
        open_profile(name, ReadOptions(weight_by_period=True))


def test_two_weights_per_line_are_read_as_a_difference(tmp_path: Path) -> None:
    profile = open_profile(write_file(tmp_path, "a", "# one → two\na;b 10 20\na;c 3 1.5\n"))
    assert symbols(profile)[""] == {("a", "b"): 10_000, ("a", "c"): -1500}
    assert any("their difference is shown" in note for note in profile.notes)
    export = profile_from(profile.groups(Split.NONE), profile.table, profile.meta)
    assert render(OutputFormat.FOLDED, export) == b"a;b 0 10.0\na;c 1.5 0\n"


def test_a_difference_of_equal_weights_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ProfileError, match="nothing differs"):
        open_profile(write_file(tmp_path, "a", "a;b 10 10\na;c 1 1\n"))


def test_a_process_has_the_name_of_its_main_thread(tmp_path: Path) -> None:
    names = {"GC Thread#0": b"7/8", "java": b"7/7", "C2 Compiler": b"7/9", "late": b"9/12"}
    data = b"".join(perf_text(name).replace(b"12/13", ids) for name, ids in names.items())
    profile = open_profile(write_file(tmp_path, "x", data + data))
    sizes = {name: sum(counts.values()) for name, counts in profile.groups(Split.PROCESS).items()}
    assert sizes == {"java (7)": 6, "late (9)": 2}


@pytest.mark.parametrize(
    ("event", "samples"),
    [("cycles", 3), ("cpu_core/cycles/P", 2), ("cpu_core/cycles/", 2), ("cpu_atom", 1)],
)
def test_a_hybrid_cpu_event_can_be_selected_by_name_or_pmu(
    event: str, samples: int, tmp_path: Path
) -> None:
    cores = (b"cpu_core/cycles/P", b"cpu_atom/cycles/P", b"cpu_core/cycles/P")
    data = b"".join(perf_text("a").replace(b"cycles", core) for core in cores)
    profile = open_profile(write_file(tmp_path, "x", data), ReadOptions(event=event))
    assert sum(symbols(profile)[""].values()) == samples
    assert any("--event" in note for note in profile.notes)


@pytest.mark.parametrize("wanted", [None, "cpu-cycles", "armv8_cortex_a76"])
def test_an_event_has_its_one_name_however_it_was_selected(
    wanted: str | None, tmp_path: Path
) -> None:
    data = perf_text("a").replace(b"cycles", b"armv8_cortex_a76/cpu_cycles/")
    profile = open_profile(write_file(tmp_path, "x", data), ReadOptions(event=wanted))
    assert profile.meta.event == "cycles"


def test_the_cycles_of_a_cache_are_another_event_than_those_of_the_cores(tmp_path: Path) -> None:
    events = (b"armv8_pmuv3_0/cycles/", b"armv8_pmuv3_1/cycles/", b"arm_dsu_0/cycles/")
    data = b"".join(perf_text("a").replace(b"cycles", event) for event in events)
    profile = open_profile(write_file(tmp_path, "x", data))
    assert sum(symbols(profile)[""].values()) == 2


@pytest.mark.parametrize("wanted", [None, "cpu_core/cycles/P"])
def test_a_recording_with_a_name_for_each_kind_of_core_has_one_event(
    wanted: str | None, tmp_path: Path
) -> None:
    table, events = StackTable(), ("cpu_atom/cycles/", "cpu_core/cycles/")
    stack = table.stack_id([table.frame_id("main", "/bin/app")])
    samples = tuple(StackSample(STARTED + 1, 7, 7, "app", event, 1, stack) for event in events)
    stats = PipelineStats(STARTED + 2, 2, 0, 0, 0, 0.0, ",".join(events), 99, "fp", events=events)
    path = write(tmp_path / "x.kvtop", [SampleBatch(samples), stats], table)

    profile = open_profile(str(path), ReadOptions(event=wanted))

    assert (profile.meta.event, sum(symbols(profile)[""].values())) == ("cycles", 2)
    pipeline = Recording.open(str(path)).load_state().pipeline
    assert pipeline is not None and (pipeline.event, pipeline.events) == ("cycles", ("cycles",))


def test_an_unsymbolized_pprof_file_says_how_to_symbolize_it(tmp_path: Path) -> None:
    profile = PROFILE(string_table=[b"", b"cpu", b"count", b"/bin/x"])
    profile.sample_type.add(type=1, unit=2)
    profile.mapping.add(id=1, filename=3)
    profile.location.add(id=1, mapping_id=1)
    profile.sample.add(location_id=[1], value=[5])
    (note,) = open_profile(write_file(tmp_path, "x", profile.SerializeToString())).notes
    assert "pprof -proto" in note


@pytest.mark.parametrize(("drop", "keep"), [("(?=b)b", ""), ("b", "(unclosed")])
def test_an_invalid_pprof_frame_filter_is_ignored_with_a_note(
    drop: str, keep: str, tmp_path: Path
) -> None:
    data = pprof([("a;b", [4])], {"cpu": "nanoseconds"}, drop=drop, keep=keep)
    profile = open_profile(write_file(tmp_path, "x", data))
    assert symbols(profile)[""] == {("a", "b"): 4}
    assert "drop_frames filter is ignored" in profile.notes[0]


@pytest.mark.live
@needs_perf
def test_a_perf_data_of_a_newer_perf_says_which_perf_it_needs(tmp_path: Path) -> None:
    path = tmp_path / "perf.data"
    record = "perf", "record", "-q", "-N", "--no-bpf-event", "-e", "cpu-clock:u", "-o", path, "true"
    subprocess.run(record, check=True)
    data = bytearray(path.read_bytes())
    (first_attr,) = struct.unpack_from("=Q", data, 24)
    struct.pack_into("=I", data, first_attr + 4, 4096)  # A future perf_event_attr is larger.
    path.write_bytes(data)

    with pytest.raises(ProfileError, match=r"written by perf \d+\.\d+, and .* too old"):
        open_profile(str(path))


def with_uneven_periods(directory: Path) -> str:
    rare = perf("x 7/7 cycles;b").replace(b"250000", b"9000000")
    return write_file(directory, "x", perf(*["x 7/7 cycles;a"] * 9) + rare)


def test_samples_are_divided_by_their_periods_as_in_perf_report(tmp_path: Path) -> None:
    profile = open_profile(with_uneven_periods(tmp_path))

    assert (sorted(profile.counts.values()), profile.meta.unit) == ([2, 8], "samples")


def test_folded_stacks_keep_the_counts_of_uneven_periods(tmp_path: Path) -> None:
    folded = render(OutputFormat.FOLDED, open_profile(with_uneven_periods(tmp_path)))

    assert sorted(line.split()[-1] for line in folded.splitlines()) == [b"1", b"9"]


def test_counts_of_uneven_periods_suggest_weighting_by_period(tmp_path: Path) -> None:
    profile = open_profile(with_uneven_periods(tmp_path), ReadOptions(keeps_counts=True))

    assert sorted(profile.counts.values()) == [1, 9]
    (note,) = (note for note in profile.notes if "--weight" in note)
    assert "different numbers of cycles" in note


def test_even_periods_do_not_suggest_weighting(tmp_path: Path) -> None:
    path = write_file(tmp_path, "y", perf(*["x 7/7 cycles;a"] * 9))
    assert not any(
        "--weight" in note for note in open_profile(path, ReadOptions(keeps_counts=True)).notes
    )


@pytest.mark.live
def test_lost_samples_are_reported(tmp_path: Path) -> None:
    name = write_file(tmp_path, "x", perf_data(record(2, struct.pack("=QQIIQ", 0, 97, 7, 8, 0))))
    assert "perf lost some samples" in open_profile(name).notes[-1]
    name = write_file(tmp_path, "y", perf_data(record(13, struct.pack("=QIIQ", 97, 7, 8, 0))))
    assert "perf lost 97.00% of the samples" in open_profile(name).notes[-1]
    assert "lost" not in open_profile(write_file(tmp_path, "z", perf_data())).notes[-1]


def test_other_pprof_sample_types_are_mentioned(tmp_path: Path) -> None:
    data = pprof([("a;b", [4, 9])], {"samples": "count", "cpu": "nanoseconds"})
    assert "--event selects another sample type" in " ".join(
        open_profile(write_file(tmp_path, "x", data)).notes
    )
