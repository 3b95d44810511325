"""Every format opened as what it is, and every other file refused in one sentence."""

from __future__ import annotations

import gzip
import re
import struct
from pathlib import Path

import pytest

from kvtop.events import StackSample
from kvtop.formats.model import ExportData, Profile, ProfileError, ReadOptions, Split
from kvtop.formats.read import open_profile
from kvtop.formats.write import OutputFormat, render
from tests.factories.perf_data import perf_data, record
from tests.formats.test_elsewhere import perf, pprof
from tests.formats.test_perf_text import FRAMES, HEADER, HEADS
from tests.formats.test_pprof import PROFILE
from tests.formats.test_svg_read import PICTURE, drawn

FOLDED = "_start;main;work 3\n_start;main;rest 1\n"


def symbols(profile: Profile, split: Split = Split.NONE) -> dict[str, dict[tuple[str, ...], int]]:
    """Weight per (group, root-first symbols)."""
    table = profile.table
    return {
        group: {tuple(table.frame(f).symbol for f in table.frames(s)): n for s, n in fold.items()}
        for group, fold in profile.groups(split).items()
    }


def written(tmp_path: Path, name: str, data: bytes | str) -> str:
    path = tmp_path / name
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    return str(path)


def test_gzipped_text_is_unpacked(tmp_path: Path) -> None:
    first = open_profile(written(tmp_path, "a", FOLDED))
    data = gzip.compress(FOLDED.encode())
    assert symbols(open_profile(written(tmp_path, "b", data))) == symbols(first)
    with pytest.raises(ProfileError, match=r"damaged|not a profile"):
        open_profile(written(tmp_path, "c", data[:-9]))


def text(*names: str) -> bytes:
    return b"".join(b"%b 12/13 1.5: 250 cycles: \n" % name.encode() + FRAMES for name in names)


def test_perf_text_is_split_by_command_process_or_thread(tmp_path: Path) -> None:
    other = text("a").replace(b"12/13", b"20/20")
    profile = open_profile(written(tmp_path, "x", text("a", "b", "a") + other))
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
    assert open_profile(written(tmp_path, "y", text("a"))).splits == [Split.NONE]


def test_the_first_event_is_shown_and_the_others_are_named(tmp_path: Path) -> None:
    name = written(tmp_path, "x", text("a", "a") + text("a").replace(b"cycles", b"faults"))
    profile = open_profile(name)
    assert sum(symbols(profile)[""].values()) == 2
    assert any("--event" in note and "faults" in note for note in profile.notes)
    other = open_profile(name, ReadOptions(event="faults"))
    assert (sum(symbols(other)[""].values()), other.meta.event) == (1, "faults")
    with pytest.raises(ProfileError, match="it has cycles, faults"):
        open_profile(name, ReadOptions(event="misses"))


def test_hundreds_of_events_are_not_all_named(tmp_path: Path) -> None:
    data = b"".join(text("a").replace(b"cycles", b"event%d" % number) for number in range(300))
    assert all(len(note) < 500 for note in open_profile(written(tmp_path, "x", data)).notes)


def test_without_a_header_the_event_with_most_samples_is_shown(tmp_path: Path) -> None:
    # A program begins with page faults, whatever else perf was told to sample first.
    rare = text("a").replace(b"cycles", b"faults")
    profile = open_profile(written(tmp_path, "x", rare + text("a", "a")))
    assert profile.meta.event == "cycles"
    assert any("faults" in note for note in profile.notes)


def test_the_event_that_the_header_names_first_is_shown(tmp_path: Path) -> None:
    others = text("a", "a", "a").replace(b"cycles", b"faults")
    profile = open_profile(written(tmp_path, "x", HEADER + others + text("a")))
    assert (profile.meta.event, sum(symbols(profile)[""].values())) == ("cycles", 1)


def test_perf_text_without_times_is_read(tmp_path: Path) -> None:
    name = written(tmp_path, "x", text("a", "b").replace(b" 1.5:", b"  "))
    samples: list[StackSample] = []
    profile = open_profile(name, sink=samples.extend)
    assert symbols(profile) == {"": {("main", "leaf"): 2}}
    assert samples == [] and profile.meta.event == "cycles"
    with pytest.raises(ProfileError, match="no times"):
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
    with pytest.raises(ProfileError, match=rf"leave -F .* out, or add -F \+{re.escape(missing)}"):
        open_profile(written(tmp_path, "x", data))


def test_functions_that_perf_could_not_name_are_no_missing_field(tmp_path: Path) -> None:
    data = HEADS["default"] + b"\t 4005d0 [unknown] ([unknown])\n\n"
    assert symbols(open_profile(written(tmp_path, "x", data))) == {"": {("[unknown]",): 1}}


def test_stacks_of_one_function_are_no_broken_stacks(tmp_path: Path) -> None:
    line = b"  ls 12 [000] 5.25: 99 cycles:P:  4005d0 leaf+0xd5 (/bin/x)\n"
    (note,) = open_profile(written(tmp_path, "x", 3 * line)).notes
    assert "perf record -g" in note


def test_periods_can_be_what_is_counted(tmp_path: Path) -> None:
    name = written(tmp_path, "x", text("a", "a"))
    profile = open_profile(name, ReadOptions(weight_by_period=True))
    assert symbols(profile) == {"": {("main", "leaf"): 500}}
    assert profile.meta.unit == "cycles"
    bare = written(tmp_path, "y", HEADS["no period"] + FRAMES)
    with pytest.raises(ProfileError, match="period"):
        open_profile(bare, ReadOptions(weight_by_period=True))


def test_a_part_of_perfs_samples_counts_from_the_first(tmp_path: Path) -> None:
    heads = (b"p 7/8 %d.5: 1 cycles: \n" % second for second in (100, 101, 103))
    name = written(tmp_path, "x", b"".join(head + FRAMES for head in heads))
    profile = open_profile(name, ReadOptions(start=0.5, end=2))
    assert (sum(symbols(profile)[""].values()), profile.duration) == (1, 0)
    # One at the edge of two neighbours is in the later one.
    parts = ReadOptions(end=1), ReadOptions(start=1, end=3), ReadOptions(start=3)
    assert [sum(symbols(open_profile(name, part))[""].values()) for part in parts] == [1, 1, 1]


def test_perfs_header_goes_into_the_footer(tmp_path: Path) -> None:
    profile = open_profile(written(tmp_path, "x", HEADER + HEADS["default"] + FRAMES))
    meta = profile.meta
    assert (meta.host, meta.kernel, meta.frequency) == ("box", "6.1.0", "999 Hz")
    assert "perf record" in meta.command


@pytest.mark.parametrize(
    ("graph", "remedy"),
    [
        (b"fp", "record with --call-graph dwarf, or build"),
        (b"dwarf,16384", "record with --call-graph dwarf,65528, or fp"),
    ],
)
def test_the_remedy_for_cut_stacks_is_another_than_what_was_done(
    graph: bytes, remedy: str, tmp_path: Path
) -> None:
    header = HEADER.replace(b"-F 999", b"-F 999 --call-graph " + graph)
    # FRAMES begin at main, which no thread does.
    (note,) = open_profile(written(tmp_path, "x", header + HEADS["default"] + FRAMES)).notes
    assert "100 % of the stacks are cut off" in note and remedy in note


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"", "is empty"),
        (b"\n \n", "is empty"),
        (gzip.compress(b"", mtime=0), "is empty"),
        (b"a;b 0\n", "holds no samples"),
        (b"hello\nworld\n", "not a profile"),
        (b"a;b 3\nnonsense\n", "line 2"),
        (b"# ========\n# hostname : h\n# ========\n#\n", "holds no samples"),
        (b"PERFILE2 and then nothing of use", "perf"),
        (b'{"shared": {"frames": []}, "profiles": [3]}', "speedscope"),
        (b'{"meta": {"preprocessedProfileVersion": 47}}', "Firefox Profiler"),
        (b'<svg class="kvtop"></svg>', "holds no profile"),
        (b"<svg><circle/></svg>", "no boxes"),
        (b"\x1f\x8b\x08 broken", "damaged"),
        (b"\xfd7zXZ\0\0\4", "xzcat"),
        (b"\x0a\x04\x08\x01\x10\x02\0", "pprof"),
    ],
)
def test_bad_files_are_one_sentence(data: bytes, words: str, tmp_path: Path) -> None:
    with pytest.raises(ProfileError, match=words) as caught:
        open_profile(written(tmp_path, "bad\x1b[31m", data))
    assert str(caught.value).isprintable()
    assert str(caught.value).endswith(".")


def test_messages_among_folded_stacks_are_left_out_and_said(tmp_path: Path) -> None:
    profile = open_profile(written(tmp_path, "a.folded", b"a;b 3\nWarning: no symbols\na;c 4\n"))
    assert symbols(profile) == {"": {("a", "b"): 3, ("a", "c"): 4}}
    (note,) = profile.notes
    assert "1 of 3 lines" in note and "line 2" in note and "Warning" in note


def test_files_that_are_not_there(tmp_path: Path) -> None:
    with pytest.raises(ProfileError, match="No such file"):
        open_profile(str(tmp_path / "none"))
    with pytest.raises(ProfileError, match="directory"):
        open_profile(str(tmp_path))


def test_options_that_a_format_cannot_heed_are_refused(tmp_path: Path) -> None:
    name = written(tmp_path, "a", FOLDED)
    with pytest.raises(ProfileError, match="leave --event out"):
        open_profile(name, ReadOptions(event="cycles"))
    with pytest.raises(ProfileError, match="leave --weight out"):
        open_profile(name, ReadOptions(weight_by_period=True))


def test_two_weights_a_line_are_a_difference(tmp_path: Path) -> None:
    profile = open_profile(written(tmp_path, "a", "# one → two\na;b 10 20\na;c 3 1.5\n"))
    assert symbols(profile)[""] == {("a", "b"): 10_000, ("a", "c"): -1500}
    assert any("the difference is shown" in note for note in profile.notes)
    content = ExportData(profile.groups(Split.NONE), profile.table, profile.meta)
    assert render(OutputFormat.FOLDED, content) == b"a;b 0 10.0\na;c 1.5 0\n"
    with pytest.raises(ProfileError, match="nothing differs"):
        open_profile(written(tmp_path, "a", "a;b 10 10\na;c 1 1\n"))


def test_a_picture_of_another_program_opens_and_says_what_it_lacks(tmp_path: Path) -> None:
    profile = open_profile(written(tmp_path, "x.svg", drawn(PICTURE)))
    assert symbols(profile)[""] == {("main", "f&<int>"): 60, ("main",): 30, ("idle",): 10}
    assert (profile.meta.title, profile.meta.unit) == ("Flame Graph", "samples")
    assert any("too narrow" in note for note in profile.notes)


def test_a_process_has_the_name_of_its_main_thread(tmp_path: Path) -> None:
    names = {"GC Thread#0": b"7/8", "java": b"7/7", "C2 Compiler": b"7/9", "late": b"9/12"}
    data = b"".join(text(name).replace(b"12/13", who) for name, who in names.items())
    profile = open_profile(written(tmp_path, "x", data + data))
    sizes = {name: sum(fold.values()) for name, fold in profile.groups(Split.PROCESS).items()}
    assert sizes == {"java (7)": 6, "late (9)": 2}


@pytest.mark.parametrize(
    ("event", "samples"),
    [("cycles", 3), ("cpu_core/cycles/P", 2), ("cpu_core/cycles/", 2), ("cpu_atom", 1)],
)
def test_the_cores_of_a_hybrid_processor_by_name(event: str, samples: int, tmp_path: Path) -> None:
    cores = (b"cpu_core/cycles/P", b"cpu_atom/cycles/P", b"cpu_core/cycles/P")
    data = b"".join(text("a").replace(b"cycles", core) for core in cores)
    profile = open_profile(written(tmp_path, "x", data), ReadOptions(event=event))
    assert sum(symbols(profile)[""].values()) == samples
    assert any("--event" in note for note in profile.notes)


def test_a_pprof_file_of_addresses_says_how_they_get_names(tmp_path: Path) -> None:
    profile = PROFILE(string_table=[b"", b"cpu", b"count", b"/bin/x"])
    profile.sample_type.add(type=1, unit=2)
    profile.mapping.add(id=1, filename=3)
    profile.location.add(id=1, mapping_id=1)
    profile.sample.add(location_id=[1], value=[5])
    (note,) = open_profile(written(tmp_path, "x", profile.SerializeToString())).notes
    assert "pprof -proto" in note


@pytest.mark.parametrize(("drop", "keep"), [("(?=b)b", ""), ("b", "(unclosed")])
def test_a_regex_of_pprof_that_cannot_be_used(drop: str, keep: str, tmp_path: Path) -> None:
    data = pprof([("a;b", [4])], {"cpu": "nanoseconds"}, drop=drop, keep=keep)
    profile = open_profile(written(tmp_path, "x", data))
    assert symbols(profile)[""] == {("a", "b"): 4}
    assert "drop_frames filter is ignored" in profile.notes[0]


def test_samples_that_stand_for_very_different_amounts(tmp_path: Path) -> None:
    rare = perf("x 7/7 cycles;b").replace(b"250000", b"99000000")
    name = written(tmp_path, "x", perf(*["x 7/7 cycles;a"] * 9) + rare)
    (note,) = (note for note in open_profile(name).notes if "--weight" in note)
    assert "different numbers of cycles" in note
    assert not any(
        "--weight" in n for n in open_profile(name, ReadOptions(weight_by_period=True)).notes
    )
    alike = written(tmp_path, "y", perf(*["x 7/7 cycles;a"] * 9))
    assert not any("--weight" in note for note in open_profile(alike).notes)


def test_what_perf_lost_is_said(tmp_path: Path) -> None:
    name = written(tmp_path, "x", perf_data(record(2, struct.pack("=QQIIQ", 0, 97, 7, 8, 0))))
    assert "perf lost some samples" in open_profile(name).notes[-1]
    name = written(tmp_path, "y", perf_data(record(13, struct.pack("=QIIQ", 97, 7, 8, 0))))
    assert "perf lost 97.00 % of the samples" in open_profile(name).notes[-1]
    assert "lost" not in open_profile(written(tmp_path, "z", perf_data())).notes[-1]


def test_other_values_of_pprof_are_named(tmp_path: Path) -> None:
    data = pprof([("a;b", [4, 9])], {"samples": "count", "cpu": "nanoseconds"})
    assert "--event selects another sample type" in " ".join(
        open_profile(written(tmp_path, "x", data)).notes
    )
