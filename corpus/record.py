"""Records a case again. This needs root."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from corpus.case import CORPUS, RECORDINGS, Case
from corpus.live import LiveRun
from corpus.replay import Report
from corpus.workspace import SYSTEM_PATH, RecordError

HOST_NAME = "corpus"
_UNSHARE = "unshare", "--net", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"
"""So a case can use fixed ports, sees no other process, and leaves none behind."""
_ENTER = "sh", "-c", f'hostname {HOST_NAME} && ip link set lo up && exec "$@"', "sh"


def record(case: Case, directory: Path = RECORDINGS) -> Report:
    """Replace the case's files in a directory, and return what kvtop reported live.

    The group's `Workspace` must be set up. Raises RecordError.
    """
    live = LiveRun(case)
    # With -a, kvtop records this command line, so it must not have the checkout's path.
    python = os.path.relpath(sys.executable, CORPUS.parent)
    command = [*_UNSHARE, *_ENTER, python, "-m", "corpus.live", case.name]
    environment = os.environ | {"PATH": SYSTEM_PATH}
    # After Ctrl-C, subprocess.run would kill it before it has stopped its servers.
    if subprocess.Popen(command, cwd=CORPUS.parent, env=environment).wait():
        raise RecordError(f"{case.name} was not recorded; see {live.log}")
    for file in (case.recording, case.baseline_recording, case.clocks):
        if (result := live.workspace.app / file.name).exists():
            shutil.copyfile(result, directory / file.name)
    return json.loads(live.report.read_text()) | {"printed": ""}  # It printed only the JSON.
