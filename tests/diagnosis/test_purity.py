"""The diagnosis reads only the run state, so that a replay gets the same result anywhere."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

# An audit hook cannot be removed, so it is installed in a process of its own.
DIAGNOSE_AND_LIST_ACCESSES = """
import sys

from kvtop.model.events import KernelState
from tests.diagnosis.scenario import blocked, with_share

scenarios = [blocked(channel) for channel in (KernelState.SYNC, KernelState.PEER)]
scenarios.append(with_share(0.9, "memcpy libc.so.6"))

def print_access(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "subprocess.Popen"):
        print(event, arguments[0])

sys.addaudithook(print_access)
for scenario in scenarios:
    assert scenario.diagnose().findings
"""


@pytest.mark.live
def test_a_diagnosis_opens_no_file_and_starts_no_process() -> None:
    result = subprocess.run(
        [sys.executable, "-c", DIAGNOSE_AND_LIST_ACCESSES],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
    )

    assert result.returncode == 0, result.stderr
    assert result.stdout == ""
