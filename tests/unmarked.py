"""A pytest plugin that keeps unmarked tests independent of the machine.

A test without the marker ``live`` or ``release`` has to pass for any user, in any container, and
under any load. So it fails here if it starts or reads a process, uses the network, sleeps, or has a
condition for being skipped. Its author thus sees at once what would break on another machine.

Python's audit events reveal most of this. They do not reveal reading a clock, or asyncio's timers.

PYTEST_DONT_REWRITE, because conftest.py imports this module before pytest loads it as a plugin.
"""

from __future__ import annotations

import re
import socket
import sys
import threading
from collections.abc import Generator
from typing import Any

import pytest

from kvtop.util.demangler import WORKER_MODULE

_PROCESS_EVENTS = {"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"}
_RESOLVER_EVENTS = {"socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"}
_SOCKET_EVENTS = {"socket.bind", "socket.connect", "socket.sendto"}
_EVENTS = {*_PROCESS_EVENTS, *_RESOLVER_EVENTS, *_SOCKET_EVENTS, "open", "time.sleep"}
_FILE_OF_PROCESS = re.compile(r"/proc/\d")
"""Matches a process's files in /proc. Even a made-up PID exists on some machine."""

_violations: set[str] = set()
"""What the running test has done that only a live test may."""
_older_threads: set[threading.Thread] = set()
"""The threads that predate the running test: pytest's own, and those left by earlier tests."""


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    """Record a violation. Raising would not work, because the code under test may catch it."""
    if event not in _EVENTS or threading.current_thread() in _older_threads:
        return
    if event in _PROCESS_EVENTS:
        # The demangler's worker only computes, as a library would.
        if WORKER_MODULE not in str(arguments):
            _violations.add("starts a process")
    elif event in _RESOLVER_EVENTS:
        _violations.add("looks up a host")
    elif event in _SOCKET_EVENTS:
        if arguments[0].family != socket.AF_UNIX:
            _violations.add("uses the network")
    elif event == "open":
        if _FILE_OF_PROCESS.match(str(arguments[0])):
            _violations.add("reads a process in /proc")
    else:
        _violations.add("sleeps")


sys.addaudithook(_audit)


def is_unmarked(item: pytest.Item) -> bool:
    return not (item.get_closest_marker("live") or item.get_closest_marker("release"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    _older_threads.update(set(threading.enumerate()) - {threading.current_thread()})
    _violations.clear()
    if item.get_closest_marker("skipif"):
        _violations.add("is skipped on some machines")
    if item.get_closest_marker("alone"):
        _violations.add("has to run alone")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    yield
    if _violations and is_unmarked(item):
        what = " and ".join(sorted(_violations))
        pytest.fail(f"This test {what}. Mark it with pytest.mark.live.", pytrace=False)
