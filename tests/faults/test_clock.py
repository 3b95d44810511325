"""Tests that jumps of the wall clock do not affect measurements, which use the monotonic clock."""

from __future__ import annotations

import time

import pytest

from kvtop.app.app import KvtopApp
from kvtop.model.events import Health
from tests.collectors.helpers import SPIN, processes, until
from tests.environment import needs_perf
from tests.faults.helpers import attached, samples_of
from tests.widgets.render import screen_text

pytestmark = [pytest.mark.live, pytest.mark.slow, needs_perf]


@pytest.mark.parametrize("jump", [-7200.0, 7200.0])
async def test_a_jump_of_the_wall_clock_changes_nothing(
    jump: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``time.time`` is patched, which is how a clock change looks from inside the process."""
    real = time.time
    with processes(SPIN) as (program,):
        async with attached(program.pid) as session:
            state = session.state
            (label,) = state.targets
            await until(lambda: samples_of(session) > 20 and state.processes.usage.get(label))
            monkeypatch.setattr(time, "time", lambda: real() + jump)
            seen, last = samples_of(session), state.ring.last_time or 0.0
            usage = state.processes.usage[label].time
            await until(lambda: (state.ring.last_time or 0.0) > last + 1)
            assert samples_of(session) > seen
            await until(lambda: state.processes.usage[label].time > usage + 1)
            newest = state.ring.last_time or 0.0
            assert abs(newest - time.monotonic()) < 60, "sample times followed the jump"
            app = KvtopApp(session)
            async with app.run_test(size=(120, 40)) as pilot:
                app.tick()
                await pilot.pause()
                assert "no samples" not in screen_text(app)
            assert state.health("perf_record").health is Health.OK
