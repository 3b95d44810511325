"""Sessions that are started and stopped, and a perf that is not the real one."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import TypeVar

import pytest

from kvtop.session import make_session
from kvtop.session.base import Session
from kvtop.session.local import LocalSession
from tests.factories.session import config
from tests.programs import write_python_program

AnySession = TypeVar("AnySession", bound=Session)


@asynccontextmanager
async def started(session: AnySession) -> AsyncIterator[AnySession]:
    """Start it, and stop it at the end."""
    try:
        await session.start()
        yield session
    finally:
        await session.stop()


def attached(*pids: int, options: Sequence[str] = ()) -> AbstractAsyncContextManager[LocalSession]:
    return started(make_session(config("--attach", ",".join(map(str, pids)), *options)))


def samples_of(session: LocalSession) -> int:
    """Samples of the last half minute."""
    return sum(session.recent_stacks(30).values())


def symbols_of(session: LocalSession) -> set[str]:
    """Functions that were seen in the last half minute."""
    table = session.state.ring.table
    return {
        table.frame(f).symbol for stack in session.recent_stacks(30) for f in table.frames(stack)
    }


def put_before_perf(directory: Path, code: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A Python program called perf that is found before the real one, which is ``REAL`` in it."""
    write_python_program(directory / "perf", f"REAL = {shutil.which('perf')!r}\n{code}")
    monkeypatch.setenv("PATH", f"{directory}{os.pathsep}{os.environ['PATH']}")
