"""A real leak, diagnosed from the outside."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.live, pytest.mark.slow]

MEGABYTES_PER_SECOND = 20
# It goes by the clock, so that the rate is the same on a busy machine.
LEAK = f"""\
import time
kept, started = [], time.monotonic()
while (elapsed := time.monotonic() - started) < 40:
    while len(kept) < elapsed * {MEGABYTES_PER_SECOND}:
        kept.append(b"x" * 1_000_000)
    time.sleep(0.02)
"""


def test_a_leak_is_reported_with_its_holder_its_rate_and_the_memory_left() -> None:
    with subprocess.Popen([sys.executable, "-c", LEAK]) as leak:
        try:
            command = [sys.executable, "-m", "kvtop", "--once", "--json", str(leak.pid)]
            output = subprocess.run(command, capture_output=True, check=True, timeout=120).stdout
        finally:
            leak.kill()

    (finding,) = (
        candidate for candidate in json.loads(output)["findings"] if candidate["kind"] == "memory"
    )
    assert re.fullmatch(
        r"bytes objects grow by \d+ a second, in the list kept", finding["headline"]
    )
    match = re.match(r"Memory grows by (\S+) MB/s\. .* is left", finding["evidence"])
    assert match is not None
    assert float(match[1]) == pytest.approx(MEGABYTES_PER_SECOND, rel=0.2)
