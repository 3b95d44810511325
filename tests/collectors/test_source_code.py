"""Which source lines are read."""

import os
from pathlib import Path

import pytest

from kvtop.collectors.source_code import SourceCollector
from kvtop.model.events import Event, SourceExcerpt, StackSample
from kvtop.model.profile.frames import managed_frame
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.source_code import SourceIndex
from tests.collectors.helpers import of_kind, running

OWN, LIBRARY = "shop.py", "site-packages/tables.py"


@pytest.mark.live
@pytest.mark.parametrize(
    ("for_report", "stack", "expected"),
    [
        (False, [OWN, LIBRARY], {OWN, LIBRARY}),
        (True, [OWN, LIBRARY], {OWN}),
        (True, [LIBRARY], {LIBRARY}),
    ],
)
async def test_a_report_needs_no_source_of_a_library_that_the_application_calls(
    tmp_path: Path, for_report: bool, stack: list[str], expected: set[str]
) -> None:
    table, pid, events = StackTable(), os.getpid(), list[Event]()
    (tmp_path / LIBRARY).parent.mkdir()
    for name in stack:
        (tmp_path / name).write_text("work()\n")
    frames = [managed_frame("work", str(tmp_path / name), 1, language="python") for name in stack]
    stack_id = table.stack_id(list(map(table.intern, frames)))
    collector = SourceCollector(table, SourceIndex(), for_report)

    async with running(collector, events.append):
        collector.note_samples([StackSample(1.0, pid, pid, "shop", "cpu-clock", 1, stack_id)])
        await collector.wait_until_idle(60)

    files = {excerpt.file for excerpt in of_kind(events, SourceExcerpt)}
    assert files == {str(tmp_path / name) for name in expected}
