"""Small profiles as other programs write them, each with the stacks that kvtop should read."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from kvtop.formats.read import open_profile
from kvtop.formats.write import OutputFormat, render
from kvtop.model.profile.model import Profile, Split
from kvtop.model.profile.units import NANOSECONDS_PER_UNIT
from tests.formats.svg_reader import open_written
from tests.formats.test_pprof import PROFILE
from tests.formats.test_svg_diff import boxes
from tests.profiles import profile_from

Stack = tuple[str, float]
"""``root;...;leaf`` and its weight."""


def pprof(
    stacks: Sequence[tuple[str, Sequence[int]]],
    types: Mapping[str, str],
    *,
    default: str = "",
    drop: str = "",
    keep: str = "",
    labels: Mapping[str, str] | None = None,
) -> bytes:
    """Build a pprof file. Functions joined by ``+`` are inlined into one location."""
    profile = PROFILE()
    strings = {"": 0}
    location_ids: dict[str, int] = {}

    def text(value: str) -> int:
        return strings.setdefault(value, len(strings))

    for kind, unit in types.items():
        profile.sample_type.add(type=text(kind), unit=text(unit))
    for stack, values in stacks:
        sample = profile.sample.add(value=values)
        for key, value in (labels or {}).items():
            sample.label.add(key=text(key), str=text(value))
        for functions_text in reversed(stack.split(";") if stack else []):
            if functions_text not in location_ids:
                location_ids[functions_text] = len(location_ids) + 1
                location = profile.location.add(id=location_ids[functions_text])
                for name in reversed(functions_text.split("+")):
                    function = profile.function.add(id=len(profile.function) + 1, name=text(name))
                    location.line.add(function_id=function.id)
            sample.location_id.append(location_ids[functions_text])
    profile.default_sample_type = text(default)
    profile.drop_frames, profile.keep_frames = text(drop), text(keep)
    profile.string_table.extend(strings)
    data: bytes = profile.SerializeToString()
    return data


def speedscope(unit: str, *profiles: Mapping[str, object]) -> bytes:
    """Build a speedscope file whose frames are named a, b and c."""
    frames = [{"name": name} for name in "abc"]
    defaults = {"type": "sampled", "name": "t", "unit": unit, "startValue": 0, "endValue": 0}
    data = {
        "shared": {"frames": frames},
        "profiles": [defaults | dict(profile) for profile in profiles],
    }
    return json.dumps(data).encode()


def sampled(*stacks: tuple[Sequence[int], float]) -> dict[str, object]:
    return {"samples": [path for path, _ in stacks], "weights": [weight for _, weight in stacks]}


def evented(text: str, end: float = 0) -> dict[str, object]:
    """Build an evented profile. ``+0@5 -0@7`` opens frame 0 at time 5 and closes it at 7."""
    events = [
        {"type": "O" if word[0] == "+" else "C", "frame": int(word[1]), "at": float(word[3:])}
        for word in text.split()
    ]
    return {"type": "evented", "events": events, "endValue": end}


def perf(*samples: str) -> bytes:
    """Build ``perf script`` output from samples of the form ``comm pid/tid event;root;leaf``."""
    text = ""
    for number, sample in enumerate(samples):
        head, *stack = sample.split(";")
        thread, _, event = head.rpartition(" ")
        text += f"{thread}   234.{number:06}:     250000 {event}: \n"
        frames = [f"\t          401000 {name}+0x3 (/bin/x)\n" for name in reversed(stack)]
        text += "".join([*frames, "\n"])
    return text.encode()


NS = {"cpu": "nanoseconds"}
INUSE = {"inuse_space": "bytes"}
CASES: dict[str, tuple[bytes, list[Stack], str]] = {
    # perf script.
    "thread names that end in a number": (
        perf("conn 1 7/8 cycles;a", "conn 2 7/9 cycles;a"),
        [("conn 1;a", 1), ("conn 2;a", 1)],
        "samples",
    ),
    "tracepoints without stacks": (
        b"app  9 [001] 1.25: sched:sched_wakeup: comm=x pid=7 prio=120 target_cpu=0 7\n" * 3,
        [("app", 3)],
        "samples",
    ),
    "tracepoints without stacks mixed with samples that have stacks": (
        b"app  9 [001] 1.25: sched:sched_wakeup: comm=x pid=7 prio=120\n\n" * 3
        + perf("x 7/7 cycles;a", "x 7/7 cycles;b"),
        [("x;a", 1), ("x;b", 1)],
        "samples",
    ),
    "thread names that end in a number, without TIDs": (
        perf("worker 1 7/8 cycles;a", "worker 1 7/8 cycles;a", "x 7/7 cycles;a")
        .replace(b" 7/", b"")
        .replace(b"18   ", b"1 ")
        .replace(b"x7   ", b"x "),
        [("worker 1;a", 2), ("x;a", 1)],
        "samples",
    ),
    "tabs within the lines, and blank lines that are indented": (
        perf("x 7/7 cycles;a;b", "x 7/7 cycles;a;b")
        .replace(b"   234", b"\t234")
        .replace(b"\n\n", b"\n  \n"),
        [("x;a;b", 2)],
        "samples",
    ),
    "inlined Java methods": (
        perf("x 7/7 cycles;main;f").replace(b"f+0x3", b"La;::f->Lb;::g->Lb;::h+0x3"),
        [("x;main;a::f;b::g;b::h", 1)],
        "samples",
    ),
    "hybrid CPU with modifiers inside the event name": (
        perf("x 7/7 cpu_core/cycles:Pu/;a", "x 7/7 cpu_atom/cycles:Pu/;a"),
        [("x;a", 2)],
        "samples",
    ),
    "ARM big.LITTLE PMUs": (
        perf("x 7/7 armv8_cortex_a53/cycles/u;a", "x 7/7 armv8_cortex_a72/cycles/u;a"),
        [("x;a", 2)],
        "samples",
    ),
    "compiler clones of one function": (
        perf(*(f"x 7/7 cycles;a;b{part}" for part in ("", ".isra.0", ".cold", " [clone .cold]"))),
        [("x;a;b", 4)],
        "samples",
    ),
    "off-CPU time with one sample per stack": (
        perf("x 7/7 offcpu-time;a", "x 7/7 offcpu-time;b").replace(b"250000", b"900000", 1),
        [("x;a", 900_000), ("x;b", 250_000)],
        "ns",
    ),
    "UTF-16": (
        "\ufeff".encode("utf-16-le") + perf("x 7/7 cycles;a").decode().encode("utf-16-le"),
        [("x;a", 1)],
        "samples",
    ),
    # Variants of folded stacks.
    "weights with exponents": (
        b"a;b 1e-10\na;c 3E-10\n",
        [("a;b", 1e-10), ("a;c", 3e-10)],
        "samples/1000000000000",
    ),
    "thousands separators": (b"a;b 12,345\na;c +5 \n", [("a;b", 12345), ("a;c", 5)], "samples"),
    "weights below 1": (b"a;b .5\na;c 1.5\n", [("a;b", 0.5), ("a;c", 1.5)], "samples/1000"),
    "decimal commas": (b"a;b 1,5\na;c 12,375\n", [("a;b", 1.5), ("a;c", 12.375)], "samples/1000"),
    "a late decimal comma": (
        b"a;b 1,500\n" + b"\n" * 2**20 + b"a;d 0,5\n",
        [("a;b", 1.5), ("a;d", 0.5)],
        "samples/1000",
    ),
    "names like markup": (
        b"<svg::Canvas as Draw>::draw;b 3\n{{closure}};b 1\n",
        [("<svg::Canvas as Draw>::draw;b", 3), ("{{closure}};b", 1)],
        "samples",
    ),
    "classic Mac OS line endings": (b"a;b 3\ra;c 1\r", [("a;b", 3), ("a;c", 1)], "samples"),
    "names with NUL bytes": (
        b"main;class@anonymous\0/srv/a.php:3$0::run 3\nmain;x 1\n",
        [("main;class@anonymous\\x00/srv/a.php:3$0::run", 3), ("main;x", 1)],
        "samples",
    ),
    "names with Unicode line separators": (
        "a\x85b;c\u2028d 3\n".encode(),
        [("a\\x85b;c\\u2028d", 3)],
        "samples",
    ),
    "a byte order mark": (b"\xef\xbb\xbfa;b 3\r\n", [("a;b", 3)], "samples"),
    # Symbols are normalized in every format.
    "JIT tier suffixes": (b"A.b_[0] 3\nA.b_[1] 3\nA.b_[j] 4\n", [("A.b", 10)], "samples"),
    "V8 tier markers": (
        speedscope("none", sampled(([0], 1), ([1], 2)))
        .replace(b'"a"', b'"*run /srv/a.js:3:7"')
        .replace(b'"b"', b'"LazyCompile:~run /srv/a.js:3:7"'),
        [("run", 3)],
        "samples",
    ),
    "mangled Rust names": (
        b"_RNvC4acme5parse;_ZN4acme4read17h0123456789abcdefE 3\n",
        [("acme::parse;acme::read", 3)],
        "samples",
    ),
    # The unit comes from the file, not from the size of the weights.
    "two units of time": (
        speedscope("ms", sampled(([0], 2)), sampled(([1], 500)) | {"unit": "microseconds"}),
        [("t;a", 2000), ("t #2;b", 500)],
        "us",
    ),
    "Greek letter mu": (speedscope("\u03bcs", sampled(([0], 7))), [("a", 7)], "us"),
    "a custom unit": (pprof([("a", [7])], {"energy": "joules"}), [("a", 7)], "joules"),
    # Time without a stack stays in the total.
    "empty stacks": (
        speedscope("none", sampled(([], 10), ([0, 1], 5), ([], 85))),
        [("[no stack]", 95), ("a;b", 5)],
        "samples",
    ),
    "idle between events": (
        speedscope("ms", evented("+0@5 -0@7 +1@10 -1@11", end=20)),
        [("[no stack]", 17), ("a", 2), ("b", 1)],
        "ms",
    ),
    "timestamps that go back because of rounding": (
        speedscope("ms", evented("+0@0 +1@5 -1@4 -0@8", end=8)),
        [("a", 8)],
        "ms",
    ),
    # pprof's drop_frames, keep_frames and labels.
    "dropped functions": (
        pprof([("a;malloc;b", [4]), ("a;c", [1])], INUSE, drop="malloc|free"),
        [("a", 4), ("a;c", 1)],
        "bytes",
    ),
    "dropped with their arguments, in an inlined call": (
        pprof([("a;b+x::alloc(int);c", [4])], INUSE, drop=r"x::\w+"),
        [("a;b", 4)],
        "bytes",
    ),
    "dropped functions with an exception": (
        pprof([("a;tc_new;b", [4]), ("a;tc_old;b", [1])], INUSE, drop="tc_.*", keep="tc_new"),
        [("a", 1), ("a;tc_new;b", 4)],
        "bytes",
    ),
    "a dropped function at the root": (
        pprof([("malloc;a;malloc", [4])], INUSE, drop="malloc"),
        [("malloc;a", 4)],
        "bytes",
    ),
    "a thread name label": (
        pprof([("a", [1])], NS, labels={"thread name": "worker", "span": "7"}),
        [("worker;a", 1)],
        "ns",
    ),
}


def open_bytes(data: bytes, tmp_path: Path) -> Profile:
    path = tmp_path / "profile"
    path.write_bytes(data)
    return open_profile(str(path))


def round_trip(profile: Profile, output_format: OutputFormat, directory: Path) -> Profile:
    path = directory / "written"
    path.write_bytes(export(profile, output_format))
    return open_written(str(path))


def export(profile: Profile, output_format: OutputFormat) -> bytes:
    return render(
        output_format, profile_from(profile.groups(Split.COMMAND), profile.table, profile.meta)
    )


def stacks_of(profile: Profile) -> list[Stack]:
    lines = export(profile, OutputFormat.FOLDED).decode().splitlines()
    lines = [line for line in lines if not line.startswith("# weights in ")]
    return [(stack, float(weight)) for stack, _, weight in (line.rpartition(" ") for line in lines)]


@pytest.mark.parametrize("case", CASES)
def test_stacks_and_unit_are_read_correctly(case: str, tmp_path: Path) -> None:
    data, stacks, unit = CASES[case]
    profile = open_bytes(data, tmp_path)
    assert (stacks_of(profile), profile.meta.unit) == (stacks, unit)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize(
    "output_format",
    [OutputFormat.SVG, OutputFormat.PPROF, OutputFormat.SPEEDSCOPE],
)
def test_every_output_format_keeps_the_total_weight(
    case: str, output_format: OutputFormat, tmp_path: Path
) -> None:
    data, stacks, unit = CASES[case]
    total = sum(weight for _, weight in stacks)

    read_back = round_trip(open_bytes(data, tmp_path), output_format, tmp_path)

    if unit in NANOSECONDS_PER_UNIT:
        total *= NANOSECONDS_PER_UNIT[unit] / NANOSECONDS_PER_UNIT[read_back.meta.unit]
    assert sum(weight for _, weight in stacks_of(read_back)) == pytest.approx(total)


# speedscope supports only times and bytes.
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("output_format", [OutputFormat.SVG, OutputFormat.PPROF])
def test_svg_and_pprof_keep_the_unit(
    case: str, output_format: OutputFormat, tmp_path: Path
) -> None:
    data, _, unit = CASES[case]
    assert round_trip(open_bytes(data, tmp_path), output_format, tmp_path).meta.unit == unit


DIFFERENCES = {
    "two weights per folded line": (b"a;b 7 2\na;c 1 3\n", "-3 samples"),
    "net decrease": (pprof([("a;b", [-8192]), ("a;c", [4096])], INUSE), "-4,096 bytes"),
    "net increase": (pprof([("a;b", [-3]), ("a;c", [4])], NS), "+1 ns"),
    "no net change": (pprof([("a;b", [-5]), ("a;c", [5])], INUSE), "0 bytes"),
    "in a speedscope file": (speedscope("ms", sampled(([0, 1], -7), ([0, 2], 2))), "-5 ms"),
}


@pytest.mark.parametrize("case", DIFFERENCES)
def test_negative_weights_make_a_delta_profile(case: str, tmp_path: Path) -> None:
    data, net = DIFFERENCES[case]
    profile = open_bytes(data, tmp_path)
    decrease, increase = sorted(profile.groups(Split.NONE)[""].values())
    assert "differences" in profile.notes[-1]
    svg = export(profile, OutputFormat.SVG)
    drawn = boxes(svg.decode())
    assert drawn["a"][1] == drawn["all"][1] == net
    assert drawn["b"][0].startswith("less") and drawn["c"][0].startswith("more")
    for output_format in (OutputFormat.SVG, OutputFormat.PPROF):
        read_back = round_trip(profile, output_format, tmp_path)
        assert sorted(read_back.groups(Split.NONE)[""].values()) == [decrease, increase], (
            output_format
        )
    # Folded stacks get two weights, as from difffolded.pl.
    assert export(profile, OutputFormat.FOLDED).decode() == f"a;b {-decrease} 0\na;c 0 {increase}\n"
    # speedscope has no negative weights, so each sign gets its own profile.
    read_back = open_bytes(export(profile, OutputFormat.SPEEDSCOPE), tmp_path)
    assert stacks_of(read_back) == [("less;a;b", -decrease), ("more;a;c", increase)]
