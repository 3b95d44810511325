"""Any moment of a recording, in any order, is what a live screen showed then."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.events import SampleBatch, TargetsChanged, WaitBatch
from kvtop.profile.ring import GroupKey, SampleFilter
from kvtop.recording.player import Player
from kvtop.recording.reader import Recording
from kvtop.state.run_state import RunState
from tests.factories.recordings import write
from tests.factories.run import START, make_state, play, targets

END = START + 40


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """40 seconds of the made-up run."""
    state = make_state()
    events = [TargetsChanged(START, targets()), *play(state, START, END)]
    return write(tmp_path_factory.mktemp("p") / "a.kvtop", events, state.table)


def live(time: float) -> RunState:
    """What a live store held once all that happened up to a moment had come."""
    state = make_state()
    state.apply(TargetsChanged(START, targets()))
    newest = START
    for event in play(state, START, END):
        if isinstance(event, SampleBatch | WaitBatch):
            kept = tuple(sample for sample in event.samples if sample.time <= time)
            state.apply(type(event)(kept))
            continue
        newest = max(newest, getattr(event, "time", newest))
        if newest <= time:
            state.apply(event)
    return state


def named(state: RunState, counts: dict[int, int]) -> dict[tuple[str, ...], int]:
    table = state.table
    return {
        tuple(table.frame(f).symbol for f in table.frames(stack)): n for stack, n in counts.items()
    }


def assert_shows(player: Player, time: float) -> None:
    shown, wanted = player.state, live(time)
    assert len(shown.ring) == len(wanted.ring)
    assert shown.ring.last_time == wanted.ring.last_time
    assert shown.ring.first_time == wanted.ring.first_time
    window = SampleFilter(start=time - 10)
    assert named(shown, shown.ring.stack_counts(window)) == named(
        wanted, wanted.ring.stack_counts(window)
    )
    sides = [s.ring.stack_counts_by(SampleFilter(), GroupKey.LABEL) for s in (shown, wanted)]
    assert [(k, sum(v.values())) for k, v in sides[0].items()] == [
        (k, sum(v.values())) for k, v in sides[1].items()
    ]
    assert len(list(shown.ring.iter_samples())) == len(wanted.ring)
    assert len(shown.waits.ring) == len(wanted.waits.ring)
    assert list(shown.markers.items) == list(wanted.markers.items)
    assert list(shown.logs.items) == list(wanted.logs.items)
    assert shown.cluster.nodes == wanted.cluster.nodes
    assert shown.stress.rate.since(0) == wanted.stress.rate.since(0)
    assert shown.pipeline == wanted.pipeline


def test_every_moment_in_any_order(file: Path) -> None:
    player = Player(Recording.open(file))
    state = player.state
    for offset in (0, 5, 5.25, 30, 12, 12, 3, 40, 0, 39.5):
        player.seek(player.start + offset)
        assert_shows(player, player.position)
    assert player.state is state


def test_the_ends_hold(file: Path) -> None:
    player = Player(Recording.open(file))
    player.seek(player.start - 100)
    assert player.position == player.start
    player.seek(player.end + 100)
    assert player.position == player.end
    assert_shows(player, player.end)


def test_revisions_move_when_time_goes_back(file: Path) -> None:
    """A pane that looked before looks again, even where as much is there as was then."""
    player = Player(Recording.open(file))
    state = player.state
    seen = set()
    for offset in (10, 20, 10, 20, 10):
        player.seek(player.start + offset)
        parts = (state, state.counters, state.stress, state.cluster, state.markers, state.logs)
        now = tuple(part.revision for part in parts)
        assert now not in seen
        seen.add(now)
