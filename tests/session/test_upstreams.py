"""Tests which processes belong to a called server, and whose source is read."""

from __future__ import annotations

import os
import subprocess
import sys
from subprocess import PIPE

import pytest

from kvtop.collectors.source_code import SourceCollector
from kvtop.config.settings import Config
from kvtop.model.events import Event, RuntimeSampleBatch, StackSample, TargetsChanged
from kvtop.model.profile.frames import managed_frame
from kvtop.session.upstreams import UpstreamProfiler, _main_process
from kvtop.targets.attach import target_of
from tests.collectors.helpers import processes, running
from tests.factories.run import make_state
from tests.factories.session import FakeCollectors


@pytest.mark.live
@pytest.mark.parametrize("has_targets_owner", [True, False])
async def test_source_text_is_read_only_from_an_own_server(has_targets_owner: bool) -> None:
    state = make_state(has_cluster=False)
    state.apply(TargetsChanged(1.0, (target_of(os.getpid()),) if has_targets_owner else ()))
    collectors = FakeCollectors(Config(), state)
    sources: SourceCollector = collectors.processes.sources

    def emit(event: Event) -> None:
        collectors.processes.note_source_locations(event)
        state.apply(event)

    profiler = UpstreamProfiler(
        state, Config(), collectors.tasks.launch, emit, sources.note_samples
    )
    stack = state.table.stack_id([state.table.intern(managed_frame("sign", __file__, 1))])
    with processes(["sleep", "60"]) as (server,):
        sample = StackSample(1.0, server.pid, server.pid, "server", "on-cpu", 1, stack)
        profiler._forward(RuntimeSampleBatch((sample,)))
        async with running(sources, state.apply):
            await sources.wait_until_idle(within=60)

    assert state.upstream_samples.last_time == sample.time
    assert (state.sources.file(__file__) is not None) is has_targets_owner


LAUNCHER = """
import os, subprocess, sys
if sys.argv[1] == "fork":
    if os.fork() == 0:
        os.setsid()
        print(os.getpid(), flush=True)
else:
    child = "import os, sys; print(os.getpid(), flush=True); sys.stdin.read()"
    subprocess.Popen([sys.executable, "-c", child], start_new_session=sys.argv[1] == "service")
sys.stdin.read()
"""


@pytest.mark.live
@pytest.mark.parametrize(
    ("start", "is_worker"), [("fork", True), ("spawn", True), ("service", False)]
)
def test_a_launcher_with_the_same_interpreter_is_no_part_of_a_server(
    start: str, is_worker: bool
) -> None:
    command = [sys.executable, "-c", LAUNCHER, start]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, start_new_session=True) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())

        assert _main_process(child) == (parent.pid if is_worker else child)
