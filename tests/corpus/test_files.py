"""The corpus is complete and small, and does not identify the machine that recorded it."""

from __future__ import annotations

import gzip
import json
import re
from pathlib import Path

import pytest

from corpus.case import RECORDINGS, read_cases
from corpus.judge import checks_of
from corpus.record import HOST_NAME
from corpus.workspace import WORKSPACES

pytestmark = pytest.mark.live

CASES = read_cases().values()
MAX_BYTES = 20_000_000
"""Every version of the recordings stays in the repository's history."""
LOCAL_PATH = re.compile(
    r"(?<![\w.-])/(?:home|media|mnt|opt|root|srv|tmp|usr/local|var|work)/[^\s\"]*|/\.[a-z]+/"
)
"""Outside the distribution's directories, or in a hidden one, such as a version manager's."""
NEUTRAL_DIRECTORIES = f"{WORKSPACES}/", "/home/iojs/build/"
"""The second is in the debug information of the official builds of Node.js."""
QUOTED_PATH = "~/.cache/parso/"
"""In a docstring of parso, whose source is in a recording."""
PROGRAMS_OF_THE_CASES = {
    "",
    "python",
    "python3",
    "redis-benchmark",
    "redis-server",
    "remote1",
    "remote2",
}
"""Those that may be the busiest process besides the target. kvtop names that on a full machine."""

each_recording = pytest.mark.parametrize(
    "recording", sorted(RECORDINGS.glob("*.kvtop")), ids=lambda path: path.stem
)


def content_of(recording: Path) -> str:
    return gzip.decompress(recording.read_bytes()).decode()


def test_recordings_are_small() -> None:
    assert sum(file.stat().st_size for file in RECORDINGS.iterdir()) < MAX_BYTES


def test_every_file_belongs_to_a_case() -> None:
    expected = {file for case in CASES for file in (case.recording, case.clocks)}
    expected |= {case.baseline_recording for case in CASES if case.baseline}

    assert set(RECORDINGS.iterdir()) - expected == set()


def test_every_case_with_an_http_load_has_its_clocks() -> None:
    """Without the file, the numbers of a case would silently go unchecked."""
    loaded = [case for case in CASES if any(" load.py " in command for command in case.load)]

    assert [case.name for case in loaded if not case.clocks.exists()] == []


def test_no_case_has_the_name_of_a_group() -> None:
    assert {case.name for case in CASES} & {case.group for case in CASES} == set()


def test_every_case_has_a_right_answer() -> None:
    assert [case.name for case in CASES if checks_of(case).keys() == {"consistent"}] == []


def test_every_known_miss_names_a_check_of_its_case() -> None:
    assert [case.name for case in CASES if case.known_misses.keys() - checks_of(case).keys()] == []


@each_recording
def test_paths_are_neutral(recording: Path) -> None:
    paths = LOCAL_PATH.findall(content_of(recording).replace(QUOTED_PATH, ""))

    assert {path for path in paths if not path.startswith(NEUTRAL_DIRECTORIES)} == set()


@each_recording
def test_host_name_is_neutral(recording: Path) -> None:
    assert set(re.findall(r'"host":"(.*?)"', content_of(recording))) == {HOST_NAME}


@each_recording
def test_no_unrelated_process_is_named(recording: Path) -> None:
    header, *lines = content_of(recording).splitlines()
    column = 1 + json.loads(header)["schema"]["MachineActivity"].index("top_program")
    rows = [json.loads(line) for line in lines if line.startswith('["MachineActivity"')]

    assert {row[column].partition("(")[0] for row in rows} <= PROGRAMS_OF_THE_CASES
