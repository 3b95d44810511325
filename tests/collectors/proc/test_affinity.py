"""The CPUs that a process's waiting threads may use."""

from __future__ import annotations

import os

import pytest

from kvtop.collectors.proc.process import allowed_cpus
from kvtop.model.events import ThreadActivity
from tests.collectors.helpers import processes


@pytest.mark.live
@pytest.mark.skipif(os.cpu_count() < 2, reason="needs two CPUs")
def test_only_the_affinity_of_threads_that_wait_for_a_cpu_counts():
    with processes(("sleep", "600")) as (pinned,):
        os.sched_setaffinity(pinned.pid, {min(os.sched_getaffinity(0))})
        waiting = ThreadActivity(pinned.pid, "pinned", 0.5, 0.5, 10)
        free = ThreadActivity(os.getpid(), "free", 0.1, 0.0, 10)

        assert allowed_cpus([waiting, free], interval=1.0) == 1
        assert allowed_cpus([free], interval=1.0) == 0
