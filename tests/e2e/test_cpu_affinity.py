"""A program whose threads crowd onto one CPU is told about its affinity."""

from __future__ import annotations

import os
import sys

import pytest

from tests.collectors.helpers import processes
from tests.e2e.reports import reports_until

CROWDED = """
import hashlib, os, threading
def work():
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # Only of this thread.
    hashlib.pbkdf2_hmac("sha256", b"password", b"salt", 2_000_000_000)  # It releases the GIL.
for _ in range(4): threading.Thread(target=work).start()
"""


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.skipif(os.cpu_count() < 2, reason="needs two CPUs")
def test_threads_that_are_pinned_to_one_cpu_get_a_finding():
    def is_reported(reports):
        return any("Confined to 1 of" in each["headline"] for each in reports[-1]["findings"])

    with processes((sys.executable, "-c", CROWDED)) as (program,):
        assert is_reported(reports_until(is_reported, "--attach", str(program.pid)))
