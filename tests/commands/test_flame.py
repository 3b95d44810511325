"""``kvtop flame`` as a process: pipes, multiple outputs, options and bad input."""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
import sys
import xml.etree.ElementTree as ET
from collections import Counter
from pathlib import Path
from subprocess import PIPE

import pytest

from kvtop.cli.main import main
from kvtop.formats.write import OutputFormat, render
from kvtop.linux.permissions import call_graph_options
from tests.collectors.helpers import kvtop
from tests.environment import needs_perf
from tests.factories.perf_data import perf_data
from tests.formats.svg_reader import open_written
from tests.formats.test_perf_text import FRAMES, HEADS
from tests.security.targets import compile_c

pytestmark = pytest.mark.live

FOLDED = "_start;main;work;malloc 30\n_start;main;rest 10\nkthread;idle_[k] 5\n"
FORMATS_NUMBERS = r"""
#include <stdio.h>
__attribute__((noinline)) void count(void) { for (volatile int n = 0; n < 100; n++); }
int main(void) {
    char text[32];
    for (int n = 0; n < 1000000; n++) {
        snprintf(text, sizeof text, "%d", n);
        count();
    }
}
"""


def flame(*argv: str | Path, stdin: bytes | str = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [sys.executable, "-m", "kvtop", "flame", *map(str, argv)],
        input=stdin if isinstance(stdin, bytes) else stdin.encode(),
        capture_output=True,
        timeout=60,
    )


def weights(result: subprocess.CompletedProcess[bytes]) -> Counter[str]:
    """Return the weight of each stack, without addresses, which perf's text omits."""
    by_stack: Counter[str] = Counter()
    for line in result.stdout.decode().splitlines():
        stack, _, weight = line.rpartition(" ")
        by_stack[re.sub(r"(?<=\[unknown) 0x[0-9a-f]+", "", stack)] += int(weight)
    return by_stack


def write_input(tmp_path: Path, text: str = FOLDED) -> Path:
    path = tmp_path / "in.folded"
    path.write_text(text)
    return path


def speedscope(unit: str, weight: float) -> str:
    profile = {"type": "sampled", "name": "p", "unit": unit, "samples": [[0]], "weights": [weight]}
    return json.dumps({"shared": {"frames": [{"name": "main"}]}, "profiles": [profile]})


def titles(svg: bytes) -> list[str]:
    return [e.text or "" for e in ET.fromstring(svg).iter("{http://www.w3.org/2000/svg}title")]


def test_perf_script_through_a_pipe_becomes_an_svg() -> None:
    result = flame(stdin=HEADS["default"] + FRAMES)
    assert result.returncode == 0, result.stderr
    assert any(title.startswith("leaf (1 sample, 100.00%)") for title in titles(result.stdout))
    # The command is at the root, as stackcollapse-perf.pl puts it.
    folded = flame("--format", "folded", stdin=HEADS["default"] + FRAMES)
    assert folded.stdout == b"my prog;main;leaf 1\n"


def test_one_input_gives_several_outputs(tmp_path: Path) -> None:
    names = ["a.svg", "a.folded", "a.speedscope.json", "a.pb.gz"]
    outputs = [part for name in names for part in ("-o", tmp_path / name)]
    result = flame(write_input(tmp_path), *outputs)
    assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")
    assert {p.name for p in tmp_path.iterdir()} == {*names, "in.folded"}
    svg = open_written(str(tmp_path / "a.svg"))
    assert render(OutputFormat.FOLDED, svg).decode().splitlines() == sorted(FOLDED.splitlines())
    for name in ("a.speedscope.json", "a.pb.gz"):
        round_trip = flame(tmp_path / name, "--format", "folded")
        assert round_trip.stdout.decode().splitlines() == sorted(FOLDED.splitlines()), name


def test_only_and_exclude_choose_stacks(tmp_path: Path) -> None:
    path = write_input(tmp_path)
    assert (
        flame(path, "--format", "folded", "--only", "MALLOC|idle").stdout == b"kthread;idle_[k] 5\n"
    )
    assert flame(path, "--format", "folded", "--only", "malloc").stdout.endswith(b"malloc 30\n")
    kept = flame(path, "--format", "folded", "--exclude", "main").stdout
    assert kept == b"kthread;idle_[k] 5\n"


def test_svg_options_are_applied(tmp_path: Path) -> None:
    result = flame(
        *(write_input(tmp_path), "--title", "a <title>", "--countname", "ms"),
        *("--inverted", "--reverse"),
    )
    root = ET.fromstring(result.stdout)
    data = json.loads(root.find("{http://www.w3.org/2000/svg}metadata").text or "")  # type: ignore[union-attr]
    assert data["meta"]["title"] == "a <title>"
    view = {"inverted": True, "callers": True, "all_frames": False}
    assert data["view"] == view | {"search": ""}
    assert "main (40 ms, 88.89%)" not in titles(result.stdout)
    assert "malloc (30 ms, 66.67%)" in titles(result.stdout)


@pytest.mark.parametrize(
    ("argv", "stdin", "message"),
    [
        ([], "", "standard input is empty"),
        ([], "no profile\n", "not a profile"),
        (["/nonexistent"], "", "No such file"),
        (["-", "-o", "out.zip"], FOLDED, ".speedscope.json"),
        (["--only", "("], FOLDED, "regular expression"),
        (["--only", "nothing"], FOLDED, "leaves no stack"),
        (["--input-format", "perf"], FOLDED, "--input-format"),
        (["--start", "soon"], FOLDED, "M:SS"),
        (["--start", "3", "--end", "2"], FOLDED, "before --end"),
    ],
)
def test_bad_input_gets_one_line_and_exit_code_2(argv: list[str], stdin: str, message: str) -> None:
    result = flame(*argv, stdin=stdin)
    assert result.returncode == 2
    assert message in result.stderr.decode()
    assert result.stderr.count(b"\n") == 1
    assert result.stdout == b""


@pytest.mark.parametrize(
    ("profile", "message"),
    [
        (speedscope("milliseconds", 1.5), "kvtop: the folded stacks count ns.\n"),
        (speedscope("none", 0.5), ""),
    ],
    ids=["time", "fractional samples"],
)
def test_folded_output_names_its_unit_unless_it_is_samples(
    profile: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "in").write_text(profile)
    assert main(["flame", str(tmp_path / "in"), "-o", str(tmp_path / "out.folded")]) == 0
    assert capsys.readouterr().err == message


def test_nothing_is_overwritten_by_bad_input(tmp_path: Path) -> None:
    out = tmp_path / "out.svg"
    out.write_text("precious")
    assert flame("-o", out, stdin="a;b\n").returncode == 2
    assert out.read_text() == "precious"
    assert [p.name for p in tmp_path.iterdir()] == ["out.svg"]


def test_an_unwritable_output_exits_with_2(tmp_path: Path) -> None:
    result = flame("-o", tmp_path / "none" / "out.svg", stdin=FOLDED)
    assert result.returncode == 2
    assert b"cannot write" in result.stderr and result.stderr.count(b"\n") == 1


def test_an_svg_does_not_go_to_a_terminal(tmp_path: Path) -> None:
    master, slave = pty.openpty()
    try:
        result = kvtop(
            "flame", write_input(tmp_path), capture_output=False, stdout=slave, stderr=PIPE
        )
    finally:
        os.close(slave)
        os.close(master)
    assert result.returncode == 2
    assert "-o out.svg" in result.stderr


def self_samples_by_symbol(stacks: Counter[str]) -> Counter[str]:
    """Return the samples of each leaf function, without the unsymbolized ones."""
    leaves = (stack.rpartition(";")[2] for stack in stacks.elements())
    return Counter(leaf for leaf in leaves if not leaf.startswith("[unknown"))


@needs_perf
def test_perf_data_as_a_file_and_through_a_pipe(tmp_path: Path) -> None:
    data = tmp_path / "perf.data"
    # Without debug information, from which kvtop would add inlined functions that perf lacks.
    program = compile_c(FORMATS_NUMBERS, tmp_path / "numbers", "-g0", "-fno-omit-frame-pointer")
    record = [
        "perf",
        "record",
        "-qB",
        "-e",
        "cpu-clock:u",
        "-F",
        "499",
        *call_graph_options("fp"),
        "-o",
        data,
    ]
    subprocess.run([*record, "--", program], check=True, timeout=60)
    script = subprocess.run(["perf", "script", "-i", data], capture_output=True, timeout=60)
    samples = script.stdout.count(b"\n\n")
    assert samples > 10
    for conversion in (
        flame(data, "--format", "folded"),
        flame("--format", "folded", stdin=data.read_bytes()),
    ):
        assert conversion.returncode == 0, conversion.stderr
        assert weights(conversion).total() == samples
        assert all(stack.startswith("numbers;") for stack in weights(conversion))
    from_text = weights(flame("--format", "folded", stdin=script.stdout))
    assert from_text.total() == samples
    # Only in perf.data does kvtop name the functions of a stripped libc, which perf leaves unknown.
    assert (
        Counter() < self_samples_by_symbol(from_text) <= self_samples_by_symbol(weights(conversion))
    )
    damaged = tmp_path / "damaged"
    damaged.write_bytes(data.read_bytes()[:200])
    result = flame(damaged)
    assert result.returncode == 2 and result.stderr.count(b"\n") == 1
    assert b"damaged or truncated" in result.stderr


def sampled_at(hertz: int, program: str) -> bytes:
    """Return perf script's output for one second in which the program was always on a CPU."""
    period = 10**9 // hertz
    frames = FRAMES.replace(b"/bin/x", f"/opt/{program}/bin/{program}".encode())
    return b"".join(
        b"%b 7/8 %.6f: %d cpu-clock: \n" % (program.encode(), 5 + n / hertz, period) + frames
        for n in range(hertz)
    )


def test_samples_of_a_clock_are_compared_with_times(tmp_path: Path) -> None:
    sampled, timed = tmp_path / "one.txt", tmp_path / "two.folded"
    sampled.write_bytes(sampled_at(100, "app"))
    timed.write_text("main;leaf 1000\n")
    out = str(tmp_path / "two.pb.gz")
    assert main(["flame", str(timed), "--count-name", "ms", "-o", out]) == 0
    assert main(["diff", str(sampled), out]) == 0


@pytest.mark.parametrize(
    "data", [FOLDED.encode(), pytest.param(perf_data(), marks=needs_perf)], ids=["folded", "perf"]
)
def test_a_small_file_does_not_wait_for_imports_that_it_does_not_need(
    data: bytes, tmp_path: Path
) -> None:
    (tmp_path / "in").write_bytes(data)
    command = sys.executable, "-X", "importtime", "-m", "kvtop", "flame", tmp_path / "in"

    imports = subprocess.run(command, capture_output=True, text=True, check=True).stderr.split()

    assert "kvtop.formats.svg.write" in imports
    assert not {"asyncio", "google.protobuf", "kvtop.model.state.run_state"} & set(imports)
