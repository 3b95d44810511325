"""Records a case again. This needs root."""

from __future__ import annotations

import gzip
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from corpus.case import CORPUS, RECORDINGS, Case
from corpus.live import LiveRun
from corpus.replay import Report
from corpus.workspace import SYSTEM_PATH, RecordError

HOST_NAME = "corpus"
_UNSHARE = "unshare", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"
"""The command prefix that gives a case its own namespaces, so that it can use fixed ports, sees no
other process, and leaves none behind."""
_ENTER = "sh", "-c", f'hostname {HOST_NAME} && ip link set lo up && exec "$@"', "sh"


def record(case: Case, directory: Path = RECORDINGS) -> Report:
    """Record a case into ``directory``, and return the report of the live run.

    The group's `Workspace` must be set up. Raises RecordError.
    """
    live = LiveRun(case)
    # With -a, kvtop records this command line, so it must not have the checkout's path.
    python = os.path.relpath(sys.executable, CORPUS.parent)
    network = [] if case.needs_guest else ["--net"]
    command = [*_UNSHARE, *network, *_ENTER, python, "-m", "corpus.live", case.name]
    environment = os.environ | {"PATH": SYSTEM_PATH}
    # On Ctrl-C, subprocess.run would kill the child before it has stopped its servers.
    if subprocess.Popen(command, cwd=CORPUS.parent, env=environment).wait():
        raise RecordError(f"{case.name} was not recorded; see {live.log}")
    for file in (case.recording, case.baseline_recording):
        if (result := live.workspace.app / file.name).exists():
            (directory / file.name).write_bytes(_recompressed(result.read_bytes()))
    if (clocks := live.workspace.app / case.clocks.name).exists():
        shutil.copyfile(clocks, directory / clocks.name)
    return json.loads(live.report.read_text()) | {"printed": ""}  # The live run printed only JSON.


def _recompressed(recording: bytes) -> bytes:
    """Recompress a recording with zopfli, which saves an eighth of its size.

    The header line stays in a gzip member of its own.
    """
    header, newline, events = gzip.decompress(recording).partition(b"\n")
    return _zopfli(header + newline) + _zopfli(events)


def _zopfli(data: bytes) -> bytes:
    with tempfile.NamedTemporaryFile() as file:  # zopfli cannot read a pipe.
        file.write(data)
        file.flush()
        return subprocess.check_output(["zopfli", "--i3", "-c", file.name])
