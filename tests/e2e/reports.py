"""Reads the JSON reports of a running kvtop."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable
from typing import Any

from kvtop.report.schemas import REPORT
from tests.collectors.helpers import KVTOP
from tests.schemas import parse_valid

Report = dict[str, Any]
MAX_REPORTS = 90


def reports_until(condition: Callable[[list[Report]], bool], *argv: str) -> list[Report]:
    """Collect one report per second until ``condition`` accepts them; fail if it never does.

    Unlike a fixed duration, this also works on a busy machine.
    """
    command = [*KVTOP, "--json", "--full", "--refresh", "1", "-n", str(MAX_REPORTS), *argv]
    reports: list[Report] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            reports.append(parse_valid(REPORT, line))
            if condition(reports):
                process.send_signal(signal.SIGTERM)
                break
        process.communicate(timeout=30)
    assert condition(reports), reports[-1]
    return reports
