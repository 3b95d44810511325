"""Running and waiting stacks make one flamegraph of the wall-clock time."""

from __future__ import annotations

from corpus.case import RECORDINGS
from kvtop.analysis.profiles import Measure, profile_of
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.frames import FrameKind


def test_a_stack_that_bpf_has_read_begins_where_a_polled_one_does() -> None:
    state = Recording.open(RECORDINGS / "ledger.kvtop").load_state()
    table = state.table

    def kinds_of_roots(measure: Measure) -> set[FrameKind]:
        stacks = filter(table.has_lines, profile_of(state, measure=measure).counts)
        return {table.frame(table.frames(stack)[0]).kind for stack in stacks}

    assert FrameKind.NATIVE in kinds_of_roots(Measure.CPU)
    assert kinds_of_roots(Measure.WALL) == {FrameKind.MANAGED}
