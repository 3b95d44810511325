"""A pytest plugin that summarizes skipped tests, and can turn skips into failures.

With ``--strict-skips``, a skipped test fails unless its reason is listed here. A package that
failed to install would otherwise turn its tests off, and nobody would notice. The option is for
root on a host with every program installed, so missing privileges or programs do not belong in the
list.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator

import pytest

ALLOWED_REASONS = {
    # The version of Python
    "needs a Python with -X perf_jit",
    "the polling sampler reads this version",
    # The hardware, and how the kernel was built and configured
    "this machine counts cycles",
    "this machine has no ::1",
    "this kernel lets every user record it",
    "needs a kernel that lets ordinary users record",
    "needs autogroups",
    "needs Multipath TCP",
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


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips",
        action="store_true",
        help="fail a skipped test unless tests/skips.py lists its reason",
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unlisted_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unlisted_skip((yield), collector.config)


def _fail_unlisted_skip[Report: (pytest.TestReport, pytest.CollectReport)](
    report: Report, config: pytest.Config
) -> Report:
    is_skip = report.skipped and not hasattr(report, "wasxfail")
    if not is_skip or not config.getoption("strict_skips"):
        return report
    if (reason := _reason(report)) not in ALLOWED_REASONS:
        report.outcome = "failed"
        report.longrepr = f"Skipped: {reason}. Provide it, or list it in tests/skips.py."
    return report


def _reason[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> str:
    _file, _line, message = report.longrepr
    return message.removeprefix("Skipped: ")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line for each skip reason. pytest's own ``-rs`` prints one for each test."""
    reasons = Counter(map(_reason, terminalreporter.getreports("skipped")))
    if reasons:
        terminalreporter.section("skipped")
        for reason, count in reasons.most_common():
            terminalreporter.line(f"{count:5}  {reason}")
