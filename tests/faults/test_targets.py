"""Tests targets that exec, are stopped, have 2,000 threads, or compile code without end."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import psutil
import pytest

from kvtop.app.app import KvtopApp
from kvtop.model.events import Health
from tests.collectors.helpers import SPIN, compiled, processes, read_line, send_line, until
from tests.environment import needs_perf
from tests.faults.helpers import attached, samples_of, symbols_of
from tests.widgets.render import screen_text

pytestmark = [pytest.mark.live, needs_perf]


async def test_sampling_continues_across_an_exec(tmp_path: Path) -> None:
    spin = str(compiled(tmp_path, "spin.c"))
    code = (
        "import os, sys, threading\n"
        "order = threading.Thread(target=sys.stdin.readline)\n"
        "order.start()\n"
        "while order.is_alive(): sum(range(1000))\n"
        f"os.execv({spin!r}, ['spin'])\n"
    )
    with processes([sys.executable, "-c", code]) as (program,):
        async with attached(program.pid) as session:
            await until(lambda: samples_of(session) > 20)
            assert "by_three" not in symbols_of(session)
            send_line(program, b"another")
            await until(lambda: {"by_three", "by_one"} <= symbols_of(session))
            assert not session.ended
            assert session.state.health("perf_record").health is Health.OK


async def test_sampling_resumes_when_a_stopped_target_continues() -> None:
    with processes(SPIN) as (program,):
        os.kill(program.pid, signal.SIGSTOP)
        async with attached(program.pid) as session:
            state = session.state
            (label,) = state.targets
            await until(lambda: label in state.processes.usage)
            await until(lambda: state.counters.last(label, "task-clock"))
            assert samples_of(session) == 0 and not session.ended
            app = KvtopApp(session)
            async with app.run_test(size=(100, 30)) as pilot:
                hint = f"kill -CONT {program.pid}"
                while hint not in screen_text(app):
                    app.tick()
                    await pilot.pause(0.1)
                os.kill(program.pid, signal.SIGCONT)
                await until(lambda: samples_of(session) > 20)
                while hint in screen_text(app):
                    app.tick()
                    await pilot.pause(0.1)
            seen = samples_of(session)
            os.kill(program.pid, signal.SIGSTOP)
            os.kill(program.pid, signal.SIGCONT)
            await until(lambda: samples_of(session) > seen + 20)


THREADS = """
import sys, threading
threading.stack_size(65536)
end = threading.Event()
def waits(): end.wait()
def works():
    while True: sum(range(1000))
for n in range(1999): threading.Thread(target=waits, daemon=True).start()
threading.Thread(target=works, daemon=True).start()
print("ready", flush=True)
sys.stdin.readline()
"""


@pytest.mark.slow
async def test_a_target_with_two_thousand_threads_is_profiled() -> None:
    with processes([sys.executable, "-c", THREADS]) as (program,):
        assert read_line(program)
        assert len(psutil.Process(program.pid).threads()) == 2001
        async with attached(program.pid) as session:
            state = session.state
            (label,) = state.targets
            await until(lambda: samples_of(session) > 50)
            await until(lambda: label in state.processes.usage)
            assert state.processes.usage[label].threads == 2001
            await until(lambda: state.counters.last(label, "task-clock"))
            assert state.health("perf_record").health is Health.OK
