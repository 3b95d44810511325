"""Runs kvtop as a child process and reports its exit code, output and peak memory."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

MB = 1 << 20
KILL_AFTER_CPU_SECONDS = 30
"""Stops a runaway child. It is far above any budget, so it does not measure speed."""
KILL_ABOVE_BYTES = 4 << 30
_MAIN = """
import sys
from kvtop.__main__ import main
{setup}
try:
    sys.exit(main())
finally:
    # Unlike ru_maxrss, VmHWM does not include the parent's memory from before exec.
    peak = next(line for line in open("/proc/self/status") if line.startswith("VmHWM"))
    open({peak_file!r}, "w").write(peak.split()[1])
"""


class Result(NamedTuple):
    code: int
    stdout: str
    stderr: str
    peak_bytes: int


def _limit_child() -> None:
    resource.setrlimit(resource.RLIMIT_CPU, (KILL_AFTER_CPU_SECONDS,) * 2)
    resource.setrlimit(resource.RLIMIT_AS, (KILL_ABOVE_BYTES,) * 2)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def run_kvtop(*arguments: str | Path, stdin: bytes | int = b"", setup: str = "") -> Result:
    """Run kvtop. ``setup`` is Python code that runs first, for example to lower a limit."""
    with tempfile.TemporaryDirectory() as directory:
        peak_file = Path(directory, "peak")
        code = _MAIN.format(setup=setup, peak_file=str(peak_file))
        done = subprocess.run(
            [sys.executable, "-P", "-c", code, *arguments],
            input=stdin if isinstance(stdin, bytes) else None,
            stdin=None if isinstance(stdin, bytes) else stdin,
            capture_output=True,
            env={**os.environ, "XDG_STATE_HOME": directory},
            preexec_fn=_limit_child,
        )
        assert done.returncode >= 0, f"kvtop was killed by signal {-done.returncode}"
        peak_bytes = int(peak_file.read_text()) * 1024
    return Result(done.returncode, done.stdout.decode(), done.stderr.decode(), peak_bytes)
