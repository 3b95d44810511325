"""Settings for all tests: hypothesis profiles, the environment, markers and the summary."""

from __future__ import annotations

import gc
import os
import signal
from pathlib import Path

import pytest
from hypothesis import settings

from kvtop.collectors.named_files import NAMED_FILES
from kvtop.linux import scans

pytest_plugins = ["pytester", "tests.skips"]

# A busy machine must not fail a test, so there are no deadlines. Examples are the same on every
# run, so that a failure is caused by the change under test. `make explore` tries new ones.
settings.register_profile("kvtop", deadline=None, derandomize=True)
settings.register_profile("gate", settings.get_profile("kvtop"), max_examples=30)
settings.register_profile("explore", deadline=None, max_examples=1000, print_blob=True)
settings.load_profile("kvtop")

# As in kvtop itself: most objects live long, so frequent garbage collections only cost time.
gc.set_threshold(50_000, 50, 100)

# Some distributions set this for all users, and symbols would then come from the internet.
os.environ.pop("DEBUGINFOD_URLS", None)
# Under `sudo make test`, kvtop would give its output files to the invoking user.
os.environ.pop("SUDO_UID", None)

TESTS = Path(__file__).parent
HEAVY_FILES = {
    *("corpus/test_verdicts.py", "corpus/test_invariants.py"),
    *("corpus/test_screens.py", "corpus/test_one_number.py", "corpus/test_live_flamegraph.py"),
    *("app/test_app.py", "app/test_route_screen.py", "app/test_flamegraph_screen.py"),
    *("app/test_kept_screens.py", "app/test_server_dashboard.py", "app/test_threads_screen.py"),
    *("cli/test_replay.py", "cli/test_diff.py", "cli/test_diff_commands.py", "cli/test_flame.py"),
    *("cli/test_json_schema.py", "cli/test_watch_failures.py", "cli/bench/test_command.py"),
    *("security/test_watched_target.py", "security/test_followed_servers.py"),
    *("security/test_foreign_profiles.py", "security/test_file_bombs.py"),
    *("formats/recording/test_player.py", "formats/recording/test_damage.py"),
    *("model/profile/test_statistics.py", "compare/test_routes.py", "test_enumerations.py"),
    "report/test_consistency.py",
}
"""These files take half of the gate's CPU time. ``make test`` runs them only in CI."""


@pytest.hookimpl(tryfirst=True)  # before -m selects tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the ``heavy`` marker by file."""
    for item in items:
        if str(item.path.relative_to(TESTS)) in HEAVY_FILES:
            item.add_marker("heavy")


@pytest.hookimpl(tryfirst=True)  # before fixtures start processes
def pytest_runtest_setup() -> None:
    """Let each test's children be stopped by signals, whatever came before.

    A shell starts a background job with SIGINT ignored, which all its descendants inherit. And a
    test that calls kvtop's ``main`` leaves its handlers installed, which forked children inherit.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)


def pytest_collection_finish() -> None:
    """Exempt everything imported so far from garbage collection, which speeds up the run."""
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the values that tests reported with ``record_property("measured", ...)``."""
    lines = [
        str(text)
        for report in terminalreporter.getreports("passed")
        if report.when == "call"
        for name, text in report.user_properties
        if name == "measured"
    ]
    if lines:
        terminalreporter.section("measured")
        for line in sorted(lines, key=_natural_order):
            terminalreporter.line(line)


def _natural_order(line: str) -> list[tuple[int, str]]:
    """Return a sort key that puts 25 before 100."""
    words = line.replace(":", " ").replace(".", " ").split()
    return [(int(word), "") if word.isdigit() else (-1, word) for word in words]


@pytest.fixture(autouse=True)
def fresh_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each test start as kvtop does, whatever earlier ones have searched and named."""
    monkeypatch.setattr(NAMED_FILES, "_contexts", {})
    monkeypatch.setattr(NAMED_FILES, "_from_unknown", set())
    monkeypatch.setattr(scans, "_budget", scans._Budget())
