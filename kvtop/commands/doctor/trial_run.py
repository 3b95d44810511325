"""The check that kvtop works as a whole: it profiles a short program, as a user would."""

from __future__ import annotations

import json
import os
import sys
from typing import Any

from msgspec.structs import replace

from kvtop.commands.doctor.check import Area, Check, ok
from kvtop.linux.subprocesses import output_of
from kvtop.util.formatting import plural
from kvtop.util.process import module_command

_FUNCTION = "compute"
_PROGRAM = f"""\
import time
def {_FUNCTION}():
    end = time.process_time() + 1
    while time.process_time() < end:
        for _ in range(100_000): pass
{_FUNCTION}()
"""
"""The Python program to profile. It uses one second of CPU time, which gives dozens of samples even
on a busy machine."""
_TIMEOUT_SECONDS = 300
"""Timeout for the trial run. It is long because four of the run's steps, such as loading BPF and
starting perf, may each take a minute.
"""
_NOT_WORKING = "kvtop cannot profile programs here"
_SEE_FOR_YOURSELF = "run kvtop --once --debug -- sleep 1, and report a bug with its output"


async def check_trial_run() -> Check:
    """Profile a Python program, and check that the report has samples and names its function."""
    check = ok(Area.TRIAL_RUN, "a short program", "", required=True)
    program = [sys.executable, "-I", "-S", "-c", _PROGRAM]
    command = [*module_command("kvtop"), "--once", "--json", "--full", "--", *program]
    try:
        exit_code, output, errors = await output_of(
            command, within=_TIMEOUT_SECONDS, environment=_environment_without_settings()
        )
    except TimeoutError:
        detail = f"kvtop had not ended after {_TIMEOUT_SECONDS} s"
        return check.missing(detail, _NOT_WORKING, _SEE_FOR_YOURSELF)
    except OSError as error:
        return check.missing(f"kvtop cannot be started: {error.strerror}", _NOT_WORKING)
    if exit_code != 0:
        message = errors.strip().rpartition("\n")[2].removeprefix("kvtop: ")
        detail = message or f"kvtop ended with exit code {exit_code}"
        return check.missing(detail, _NOT_WORKING, _SEE_FOR_YOURSELF)
    try:
        report = json.loads(output)
    except ValueError:
        return check.missing(f"the report is not JSON: {output[:80]!r}", _NOT_WORKING)
    return judge_profile(check, report["profile"])


def _environment_without_settings() -> dict[str, str]:
    """Return an environment in which no setting makes the run write a file or contact a server."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("KVTOP_")}
    return kept | {"XDG_CONFIG_HOME": "/nonexistent"}


def judge_profile(check: Check, profile: dict[str, Any]) -> Check:
    """Return the result of the check, given the profile in the trial run's report."""
    samples = plural(profile["samples"], "sample")
    if any(function["symbol"] == _FUNCTION for function in profile["functions"]):
        return replace(check, detail=f"profiled, with {samples}")
    if profile["stream"] and profile["stream"]["lost"]:
        return check.degraded(
            f"perf could not keep up, and delivered only {samples}",
            impact="on a machine this slow or busy, short runs may lack functions",
            fix="profile for longer, or with a lower --frequency",
        )
    if not profile["samples"]:
        detail = f"there are no samples: {profile['no_samples']}"
        return check.missing(detail, _NOT_WORKING, _SEE_FOR_YOURSELF)
    return check.degraded(
        f"{samples}, but none names its Python function",
        impact="Python programs show only the interpreter's own functions",
        fix=_SEE_FOR_YOURSELF,
    )
