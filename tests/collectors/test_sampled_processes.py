"""A process that perf has sampled becomes a target, even without a known ancestor."""

from __future__ import annotations

import pytest

from kvtop.collectors.target_watch import TargetWatch
from kvtop.model.events import Event, StackSample, TargetsChanged
from kvtop.targets.attach import target_of
from kvtop.targets.rules import ProcessSelection
from tests.collectors.helpers import of_kind, processes, running, until


@pytest.mark.live
async def test_daemonized_process_becomes_a_target_once_it_is_sampled() -> None:
    events: list[Event] = []

    def target_pids() -> set[int]:
        changes = of_kind(events, TargetsChanged)
        return {target.pid for change in changes for target in change.targets}

    with processes(["sleep", "60"], ["sleep", "60"]) as (original, daemon):
        watch = TargetWatch([target_of(original.pid)], ProcessSelection(), lambda pids: None)
        async with running(watch, events.append):
            watch.add_sampled([StackSample(1.0, daemon.pid, daemon.pid, "sleep", "cycles", 1, 0)])

            await until(lambda: daemon.pid in target_pids())
