"""The headline about a real program names the function that holds a contended mutex."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.collectors.helpers import compiled, processes
from tests.e2e.reports import reports_until
from tests.environment import needs_bpf

pytestmark = [pytest.mark.live, pytest.mark.slow, needs_bpf]


@pytest.mark.parametrize("options", [(), ("--no-bpf",)])
def test_the_holder_is_named(tmp_path: Path, options: tuple[str, ...]) -> None:
    program = compiled(tmp_path, "contended_mutex.c", "-g", "-pthread")
    with processes([str(program)]) as (process,):
        reports_until(
            lambda reports: "the holder sleeps in persist" in json.dumps(reports[-1]),
            *(*options, "--attach", str(process.pid)),
        )
