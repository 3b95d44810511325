"""Tests the validation of event names."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.errors import count_once
from kvtop.collectors.perf.events import check_sampling, split_events
from kvtop.linux.subprocesses import output_of
from tests.collectors.helpers import sampled_name
from tests.environment import needs_perf
from tests.faults.helpers import put_before_perf


@given(st.lists(st.sampled_from(["a", "{b,c}:S", "cpu/event=1,umask=2/", "s:t"]), max_size=5))
def test_event_lists_are_split_outside_of_groups_and_terms(parts: list[str]) -> None:
    assert split_events(",".join(parts)) == parts


@pytest.mark.live
@pytest.mark.parametrize(
    ("event", "expected"),
    [
        ("cpu-clock,page-faults", ""),
        ("{cpu-clock,page-faults}", ""),
        ("nosuch", "does not know the event nosuch"),
        ("cpu-clock,nosuch", "does not know the event nosuch"),
        ("cpu-clok", "did you mean cpu-clock?"),
        ("page-faults,,", "does not know"),
        ("", "name is empty"),
    ],
)
@needs_perf
async def test_events_are_validated_by_running_perf(event: str, expected: str) -> None:
    message = await check_sampling(event)
    assert expected in message and bool(message) == bool(expected)
    assert message.isprintable()


PERF_WITH_TWO_KINDS_OF_CORE = """
print("<not supported>;;cpu_atom/LLC-loads:u/;0;100.00;;")
print("7;;cpu_core/LLC-loads:u/;1;100.00;;")
print("<not supported>;;cpu_atom/node-loads:u/;0;100.00;;")
print("<not supported>;;cpu_core/node-loads:u/;0;100.00;;")
"""


@pytest.mark.live
@needs_perf
async def test_an_event_is_unsupported_only_if_no_kind_of_core_has_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, PERF_WITH_TWO_KINDS_OF_CORE, monkeypatch)
    assert await count_once("LLC-loads:u,node-loads:u") == ("", ["node-loads:u"])


@pytest.mark.live
async def test_an_event_that_perf_would_replace_silently_is_refused() -> None:
    """Without a cycles counter, perf record -e cycles silently samples cpu-clock."""
    counting = "perf", "stat", "--log-fd", "1", "-e", "cycles:u", "true"
    if "<not supported>" not in (await output_of(counting))[1]:
        pytest.skip("this machine counts cycles")
    message = await check_sampling("cpu-clock,cycles")
    # perf 7 refuses it by itself.
    unsupported = f"{sampled_name('cycles')}: not supported by this machine"
    assert message.startswith((unsupported, "cycles cannot be sampled on this machine"))
