"""Helpers to start and stop sessions, and to replace perf with a wrapper."""

from __future__ import annotations

import os
import shutil
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import pytest

from kvtop.analysis.cpu_profile import native_profile
from kvtop.session import make_session
from kvtop.session.base import Session
from kvtop.session.live import LiveSession
from tests.factories.session import config
from tests.programs import write_python_program


@asynccontextmanager
async def started[AnySession: Session](session: AnySession) -> AsyncIterator[AnySession]:
    """Start a session, and stop it when the block ends."""
    try:
        await session.start()
        yield session
    finally:
        await session.stop()


def attached(*pids: int, options: Sequence[str] = ()) -> AbstractAsyncContextManager[LiveSession]:
    return started(make_session(config("--attach", ",".join(map(str, pids)), *options)))


def samples_of(session: LiveSession) -> int:
    """Return the number of perf's samples in a session."""
    return sum(native_profile(session.state).counts.values())


def symbols_of(session: LiveSession) -> set[str]:
    """Return the names of all functions in perf's samples of a session."""
    table = session.state.ring.table
    return {
        table.frame(f).symbol
        for stack in native_profile(session.state).counts
        for f in table.frames(stack)
    }


def put_before_perf(directory: Path, code: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put a Python script named perf first on PATH. In it, ``REAL`` is the real perf's path."""
    write_python_program(directory / "perf", f"REAL = {shutil.which('perf')!r}\n{code}")
    monkeypatch.setenv("PATH", f"{directory}{os.pathsep}{os.environ['PATH']}")


def hold_back_source_lines(monkeypatch: pytest.MonkeyPatch) -> threading.Semaphore:
    """Block the DWARF helper processes from starting until the returned semaphore is released."""
    may_start = threading.Semaphore(0)
    monkeypatch.setattr(
        "kvtop.symbols.dwarf.reader._running_helpers", defaultdict(lambda: may_start)
    )
    return may_start
