"""One test sleeps for 1.5 s, and the other computes for 1.1 s."""

import time

from shop import backoff, dedupe


def test_retry():
    for attempt in range(4):
        backoff(attempt)


def test_import():
    end = time.process_time() + 1.1
    while time.process_time() < end:
        assert len(dedupe(range(1000))) == 1000
