"""Reading of V8's .cpuprofile files."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.cpuprofile import read_cpuprofile
from kvtop.formats.detect import Format, UnknownFormatError, detect
from kvtop.formats.read import open_profile
from kvtop.profile.model import Split
from kvtop.profile.stacks import StackTable
from tests.formats.test_any_bytes import assert_read_or_rejected, damaged
from tests.formats.test_foreign_files import folded, read

ROOT, MAIN, PARSE, IDLE = 1, 2, 3, 4
PROGRAM = """\
// The function below is on line 2.
function hashRows() {
  let hash = 0;
  while (process.cpuUsage().user < 400000) for (let i = 0; i < 1e5; i++) hash = (hash * 31 + i) | 0;
}
hashRows();
"""


def node(node_id: int, name: str, url: str = "", **fields: object) -> dict[str, object]:
    frame = {"functionName": name, "url": url, "lineNumber": 0}
    return {"id": node_id, "callFrame": frame, **fields}


NODES = [
    node(ROOT, "(root)", children=[MAIN, IDLE]),
    node(MAIN, "main", "file:///srv/a.js", children=[PARSE], hitCount=1),
    node(PARSE, "parse", "file:///srv/a.js", hitCount=3),
    node(IDLE, "(idle)"),
]


def cpuprofile(samples: list[int], deltas: list[int], **fields: object) -> bytes:
    document = {"nodes": NODES, "startTime": 0, "endTime": 400}
    return json.dumps(document | {"samples": samples, "timeDeltas": deltas} | fields).encode()


@pytest.mark.e2e
@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
def test_a_real_profile_has_the_function_with_its_file_and_line(tmp_path: Path) -> None:
    script = tmp_path / "my work.js"
    script.write_text(PROGRAM)
    command = ["node", "--cpu-prof", "--cpu-prof-name=work.cpuprofile", str(script)]
    subprocess.run(command, cwd=tmp_path, check=True)

    profile = open_profile(str(tmp_path / "work.cpuprofile"))

    stacks = profile.groups(Split.NONE)[""]
    frames = {profile.table.frame(i) for stack in stacks for i in profile.table.frames(stack)}
    assert ("hashRows", str(script), 2) in {(f.symbol, f.file, f.line) for f in frames}


def test_a_sample_lasts_until_the_next_one() -> None:
    profile = read(cpuprofile([PARSE, MAIN, PARSE], [5000, 30, 10]))
    assert (folded(profile), profile.meta.unit) == (["main 10", "main;parse 50"], "us")


def test_the_samples_are_counted_beside_their_time() -> None:
    profile = read(cpuprofile([PARSE, MAIN, PARSE], [5000, 30, 10]))
    assert sorted(profile.sample_groups(Split.NONE)[""].values()) == [1, 2]


def test_idle_time_is_left_out_with_a_note() -> None:
    profile = read(cpuprofile([MAIN, IDLE, IDLE], [0, 1000, 1000]))
    assert folded(profile) == ["main 1000"]
    assert "idle" in profile.notes[0]


def test_hit_counts_stand_in_for_missing_samples() -> None:
    assert folded(read(cpuprofile([], []))) == ["main 100", "main;parse 300"]


def test_nodes_may_name_their_parent() -> None:
    nodes = [node(MAIN, "main"), node(PARSE, "parse", parent=MAIN)]
    assert folded(read(cpuprofile([PARSE, PARSE], [0, 7], nodes=nodes))) == ["main;parse 14"]


def test_a_cycle_in_the_call_tree_is_rejected() -> None:
    nodes = [node(MAIN, "main", children=[PARSE]), node(PARSE, "parse", children=[MAIN])]
    with pytest.raises(ValueError, match="damaged"):
        read_cpuprofile(cpuprofile([PARSE], [1], nodes=nodes).decode(), StackTable())


@given(st.lists(st.tuples(st.sampled_from([MAIN, PARSE]), st.integers(-50, 1000)), min_size=1))
def test_samples_out_of_order_never_give_a_negative_weight(samples: list[tuple[int, int]]) -> None:
    data = cpuprofile([node_id for node_id, _ in samples], [delta for _, delta in samples])
    assert not read_cpuprofile(data.decode(), StackTable()).is_difference


def test_function_names_do_not_make_it_another_format() -> None:
    assert detect(cpuprofile([], [], nodes=[node(MAIN, "shared")])) is Format.CPUPROFILE


def test_a_chrome_trace_that_embeds_a_profile_is_not_taken_for_one() -> None:
    with pytest.raises(UnknownFormatError, match="Chrome trace"):
        detect(b'{"traceEvents":[{"args":' + cpuprofile([], []))


@given(damaged(cpuprofile([PARSE, IDLE, MAIN], [1, 20, 300]), cpuprofile([], [])))
def test_a_damaged_file_is_read_or_rejected(data: bytes) -> None:
    assert_read_or_rejected(data)
