"""Tests process names that are invalid UTF-8 or contain terminal control sequences."""

from __future__ import annotations

import sys

import pytest

from kvtop.app.app import KvtopApp
from kvtop.model.events import Health
from tests.collectors.helpers import processes, read_line, send_line, until
from tests.environment import needs_perf
from tests.faults.helpers import attached, samples_of
from tests.widgets.render import screen_text

pytestmark = [pytest.mark.live, pytest.mark.slow, needs_perf]

NAMES = [b"\xff\xfe\xe2\x28)", b"\x1b[31mred\x1b]0;x", b"a\nb/1 2: ) R", "\u202etxt[/b]".encode()]
"""The third imitates a line of perf script's output, and of /proc/PID/stat."""
NAMED = """
import ctypes, os, sys, threading
def call_me(name): ctypes.CDLL(None).prctl(15, name, 0, 0, 0)
call_me({name!r})
print("ready", flush=True)
order = threading.Thread(target=sys.stdin.readline)
order.start()
while order.is_alive(): sum(range(1000))
if os.fork() == 0:
    ctypes.CDLL(None).prctl(1, 9, 0, 0, 0)  # dies with its parent
    call_me({name!r})
    print(os.getpid(), flush=True)
while True: sum(range(1000))
"""


@pytest.mark.parametrize("name", NAMES)
async def test_a_hostile_name_is_sanitized_everywhere(name: bytes) -> None:
    with processes([sys.executable, "-c", NAMED.format(name=name)]) as (program,):
        assert read_line(program)
        async with attached(program.pid) as session:
            state = session.state
            (label,) = state.targets
            assert label.isprintable() and label.endswith(f"({program.pid})")
            await until(lambda: session.state.health("perf_record").health is Health.OK)
            send_line(program, b"go on")
            child = int(read_line(program))
            await until(lambda: {program.pid, child} <= {o.pid for o in state.ring.origins})
            await until(lambda: samples_of(session) > 20)
            await until(lambda: label in state.processes.usage)
            assert all(origin.comm.isprintable() for origin in state.ring.origins)
            assert state.health("perf_record").health is Health.OK
            app = KvtopApp(session)
            async with app.run_test(size=(120, 40)) as pilot:
                app.tick()
                await pilot.pause()
                text = screen_text(app)
            assert str(program.pid) in text
            assert text.replace("\n", "").isprintable() and "\u202e" not in text
