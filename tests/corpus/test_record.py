"""The corpus can still be recorded."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from corpus.case import read_cases
from corpus.record import HOST_NAME, record
from corpus.workspace import SYSTEM_PATH, Workspace
from kvtop.formats.recording.reader import Recording
from tests.environment import PID_NAMESPACES, needs

TOOLS = "perf", "g++", "ip", "unshare", "zopfli"


@pytest.mark.live
@pytest.mark.slow
@needs(PID_NAMESPACES)
@pytest.mark.skipif(
    not all(shutil.which(tool, path=SYSTEM_PATH) for tool in TOOLS),
    reason=f"needs {', '.join(TOOLS)}",
)
def test_case_is_recorded_in_its_own_namespaces_with_its_clocks(tmp_path: Path) -> None:
    case = read_cases()["stress"]
    Workspace(case.group).set_up()

    record(case, tmp_path)

    clocks = json.loads((tmp_path / case.clocks.name).read_text())
    assert set(clocks["cpu_percent"]) == {"RandomBlock", "SortBlock", "BuildValue"}
    assert Recording.open(tmp_path / case.recording.name).meta.host == HOST_NAME
