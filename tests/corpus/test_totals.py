"""Hiding frames changes no function's total, in any recording of the corpus.

A function's total is the number of samples that have it on their stack, as in
``perf report --children``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import inf
from pathlib import Path

import pytest

from corpus.case import RECORDINGS
from kvtop.analysis.stacks.outer_frames import OuterFunctions
from kvtop.analysis.stacks.trim_stacks import trim_stacks
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.code_origin import is_placeholder
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.model.profile.stacks import StackTable
from kvtop.session.replay import ReplaySession

pytestmark = pytest.mark.live

ROWS_OF_SMALL_PANE = 8


def totals_of(table: StackTable, counts: Mapping[int, int]) -> dict[Frame, int]:
    """Return the total of each named function."""
    totals = Counter[Frame]()
    for stack, samples in counts.items():
        totals.update(dict.fromkeys((frame.function for frame in table.resolved(stack)), samples))
    return {function: total for function, total in totals.items() if not is_placeholder(function)}


@pytest.mark.parametrize("path", sorted(RECORDINGS.glob("*.kvtop")), ids=lambda path: path.stem)
async def test_every_visible_function_has_its_true_total(path: Path) -> None:
    session = ReplaySession(Config(), Recording.open(path), start=inf)
    await session.start()
    perf_top = session.cpu_functions(WHOLE_RUN)
    table, counts = perf_top.profile.table, perf_top.profile.counts
    samples, true_totals = sum(counts.values()), totals_of(table, counts)

    trimmed = trim_stacks(table, counts)
    in_small_pane = OuterFunctions(table, ROWS_OF_SMALL_PANE).hide_in({"": trimmed})[""]
    views = {
        "flamegraph": totals_of(table, trimmed),
        "small flamegraph": totals_of(table, in_small_pane),
        "perf top": {
            row.frame: round(row.total_share * samples)
            for row in perf_top.functions
            if not is_placeholder(row.frame)
        },
    }

    false_totals = [
        (view, function.symbol, total, true_totals[function])
        for view, totals in views.items()
        for function, total in totals.items()
        if total != true_totals[function]
    ]
    assert not false_totals
    assert sum(trimmed.values()) == sum(in_small_pane.values()) == samples
