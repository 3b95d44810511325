"""Settings for all tests: hypothesis profiles, the environment and the summary.

There are three kinds of test: unmarked, ``live`` and ``release``. The plugin `tests.unmarked` says
what the first may not do, and enforces it.
"""

from __future__ import annotations

import gc
import os
import signal
from contextlib import nullcontext

import pytest
from hypothesis import HealthCheck, settings
from textual.notifications import Notification

from kvtop.collectors.perf import errors
from kvtop.linux import gateway, permission_hints, scans
from kvtop.linux.permissions import Permissions
from kvtop.symbols.source_permissions import NAMED_FILES
from kvtop.targets import public_arguments
from kvtop.util import redact
from kvtop.util.token_bucket import TokenBucket
from tests.unmarked import is_unmarked

pytest_plugins = ["pytester", "tests.skips", "tests.unmarked"]

# A busy machine must not fail a test, so there are no deadlines. Examples are the same on every
# run, so that a failure is caused by the change under test. The profile "explore" tries new ones.
settings.register_profile(
    "kvtop", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True
)
settings.register_profile("quick", settings.get_profile("kvtop"), max_examples=30)
settings.register_profile("explore", deadline=None, max_examples=1000, print_blob=True)
settings.load_profile("kvtop")

# As in kvtop itself: most objects live long, so frequent garbage collections only cost time.
gc.set_threshold(50_000, 50, 100)

# Some distributions set this for all users, and symbols would then come from the internet.
os.environ.pop("DEBUGINFOD_URLS", None)
# Under `sudo make test`, kvtop would give its output files to the invoking user.
os.environ.pop("SUDO_UID", None)


@pytest.hookimpl(tryfirst=True)  # before fixtures start processes
def pytest_runtest_setup() -> None:
    """Restore the default signal handlers, so that each test can stop its children with signals.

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


@pytest.fixture(autouse=True, scope="session")
def without_users_settings(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep kvtop from reading the user's own settings, and from writing to their directories."""
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))
    for name in list(os.environ):
        is_for_tests = name.startswith(("KVTOP_TEST_", "KVTOP_UPDATE_GOLDENS"))
        if name.startswith("KVTOP_") and not is_for_tests:
            del os.environ[name]


@pytest.fixture(autouse=True)
def fresh_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reset kvtop's global state: named files, learned secrets, and the /proc scan budget."""
    monkeypatch.setattr(redact, "_learned", ())
    monkeypatch.setattr(redact, "_distinctive", ())
    redact._redacted_text.cache_clear()
    public_arguments.note_own_command(())
    monkeypatch.setattr(NAMED_FILES, "_contexts", {})
    monkeypatch.setattr(NAMED_FILES, "_from_unknown", set())
    monkeypatch.setattr(scans, "_budget", TokenBucket(scans._CPU_SHARE, scans._BURST_CPU_SECONDS))


@pytest.fixture(autouse=True)
def lasting_toasts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep notifications on the screen, however long a busy machine pauses the test."""
    monkeypatch.setattr(Notification, "time_left", 3600.0)


@pytest.fixture
def advice_for_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make kvtop's advice assume an ordinary user on a host, even in a container."""
    user = Permissions(capabilities=frozenset(), seccomp=0, uid=1000)
    monkeypatch.setattr(errors, "read_permissions", lambda: user)
    monkeypatch.setattr(permission_hints, "read_permissions", lambda: user)
    monkeypatch.setattr(permission_hints, "has_host_pids", lambda: True)
    monkeypatch.setattr(errors, "perf_errno", lambda: 0)
    monkeypatch.setattr(errors, "read_paranoid", lambda: 2)


@pytest.fixture(autouse=True)
def same_on_every_machine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate a test that is not ``live`` or ``release`` from the machine and earlier tests."""
    if not is_unmarked(request.node):
        return
    request.getfixturevalue("advice_for_host")
    monkeypatch.setattr(gateway, "_history", type(gateway._history)())
    # kvtop's main would lower the priority of all later tests, and only root can raise it again.
    monkeypatch.setattr("kvtop.cli.main.yielding_cpu", nullcontext)
