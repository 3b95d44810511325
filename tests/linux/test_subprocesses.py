"""Child processes of kvtop."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvtop.linux.subprocesses import output_of, raise_priority, usual_priority


@pytest.mark.skipif(
    os.geteuid() != 0 or not Path("/proc/self/autogroup").exists(),
    reason="only root may raise a priority; some kernels do not group processes by session",
)
async def test_they_have_its_priority_among_the_sessions_too() -> None:
    raise_priority()
    try:
        mine = os.getpriority(os.PRIO_PROCESS, 0)
        _, told, _ = await output_of(["cat", "/proc/self/autogroup"])
    finally:
        usual_priority()
    assert told.split()[-2:] == ["nice", str(mine)]
