"""The waits tab agrees with the diagnosis of a recording."""

from __future__ import annotations

from pathlib import Path

from kvtop.widgets.perf_top import PerfTopPane
from tests.corpus.test_one_number import RECORDINGS, dashboard


async def test_a_compiled_function_is_shown_at_the_line_of_its_wait(tmp_path: Path) -> None:
    async with dashboard(RECORDINGS / "journal.kvtop", tmp_path) as run:
        top = run.app.screen.query_one(PerfTopPane)
        locations = {top.row(row)["location"].text for row in top.items}

    # The row "(ready to run)" has no location.
    assert locations == {"journal.cpp:45", "journal.cpp:38", ""}
