"""A pytest plugin that fails a skipped test in CI, unless the reason is listed here.

A package that failed to install would otherwise turn its tests off, and nobody would notice. CI
runs as root and installs every program, so neither belongs in the list.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from typing import TypeVar

import pytest

ALLOWED_REASONS = {
    # The version of Python
    "needs Python 3.13 with -X perf_jit",
    # The hardware, and how the kernel was built and configured
    "this machine counts cycles",
    "this machine has no ::1",
    "this kernel lets every user record it",
    "ordinary users may not use perf here",
    "needs autogroups",
    "needs CONFIG_SCHED_DEBUG",
    "the temporary directory is not on a block device",
    # Tools that cannot be installed everywhere
    "needs the release of clang that built the object",
    "there is no python3.11",
    "python3.11 does not run",
    "chdb-core is not installed",
    # The corpus has no known false claim
    "got empty parameter set for (name, claim)",
}

Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unlisted_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unlisted_skip((yield))


def _fail_unlisted_skip(report: Report) -> Report:
    is_skip = report.skipped and not hasattr(report, "wasxfail")
    if not is_skip or not os.environ.get("CI"):
        return report
    _file, _line, message = report.longrepr
    reason = message.removeprefix("Skipped: ")
    if reason not in ALLOWED_REASONS:
        report.outcome = "failed"
        report.longrepr = f"Skipped in CI: {reason}. Provide it, or list it in tests/skips.py."
    return report
