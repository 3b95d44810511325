"""For all tests: no deadlines for hypothesis, what runs alone, and what belongs in the log."""

from __future__ import annotations

import gc
import os
import subprocess
from pathlib import Path

import pytest
from hypothesis import settings

# How long an example takes is no reason to fail on a busy machine. The same tree gets the same
# examples, so that a change is blamed for what it did alone; new ones are for `make explore`.
settings.register_profile("kvtop", deadline=None, derandomize=True)
settings.register_profile("explore", deadline=None, max_examples=1000, print_blob=True)
settings.load_profile("kvtop")

# Some distributions set it for everybody: names would come from the internet.
os.environ.pop("DEBUGINFOD_URLS", None)
# After `sudo make test`, kvtop would give its output files to the invoking user.
os.environ.pop("SUDO_UID", None)

TESTS = Path(__file__).parent
ALONE = {
    "collectors/off_cpu/test_collector.py",
    "collectors/off_cpu/test_wakers.py",
    "collectors/perf/test_known_split.py",
    "collectors/trace/test_block_io.py",
    "collectors/trace/test_locks.py",
    "collectors/trace/test_run_queue.py",
    "collectors/trace/test_syscalls.py",
}
"""Where e2e tests compare shares of time, or trace the whole machine."""


SAMPLE = 3
"""One in so many e2e tests runs with ``--sample``; the next commit runs others."""


def pytest_addoption(parser: pytest.Parser) -> None:
    about = f"run one in {SAMPLE} of the e2e tests, others at each commit"
    parser.addoption("--sample", action="store_true", help=about)


@pytest.hookimpl(tryfirst=True)  # before -m is looked at
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark what ``make test`` runs when nothing else does, and choose its sample."""
    marks = (
        (item, item.get_closest_marker("e2e"), item.get_closest_marker("slow")) for item in items
    )
    e2e = [item for item, real, slow in marks if real and not slow]
    for item in e2e:
        if str(item.path.relative_to(TESTS)) in ALONE:
            item.add_marker("alone")
    if config.getoption("sample"):
        first = _commits() % SAMPLE
        left_out = set(e2e) - set(e2e[first::SAMPLE])
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]


def _commits() -> int:
    git = ["git", "-C", str(TESTS), "rev-list", "--count", "HEAD"]
    counted = subprocess.run(git, capture_output=True, text=True)
    return int(counted.stdout or 0)  # a copy without history has its sample, too


def pytest_collection_finish() -> None:
    """What is imported by now stays: the garbage collector need not look at it again and again."""
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print what tests gave ``record_property("measured", ...)``, from whichever worker."""
    lines = [
        str(text)
        for report in terminalreporter.getreports("passed")
        if report.when == "call"
        for name, text in report.user_properties
        if name == "measured"
    ]
    if lines:
        terminalreporter.section("measured")
        for line in sorted(lines, key=_numbered):
            terminalreporter.line(line)


def _numbered(line: str) -> list[tuple[int, str]]:
    """An order in which 25 comes before 100."""
    words = line.replace(":", " ").replace(".", " ").split()
    return [(int(word), "") if word.isdigit() else (-1, word) for word in words]
