"""Seeking to any moment of a recording reproduces the state that the live run had then."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.formats.recording.player import Player
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import SampleBatch, TargetsChanged, WaitBatch
from kvtop.model.profile.model import Split
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from tests.factories.recordings import write
from tests.factories.run import START, make_state, play, targets
from tests.profiles import grouped

pytestmark = pytest.mark.live

END = START + 40


@pytest.fixture(scope="module")
def recording_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record 40 seconds of a synthetic cluster run."""
    state = make_state()
    events = [TargetsChanged(START, targets()), *play(state, START, END)]
    return write(tmp_path_factory.mktemp("p") / "a.kvtop", events, state.table)


def live_state_at(time: float) -> RunState:
    """Return the state of a live run that has received all events up to a moment."""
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


def counts_by_symbols(state: RunState, counts: dict[int, int]) -> dict[tuple[str, ...], int]:
    table = state.table
    return {
        tuple(table.frame(frame).symbol for frame in table.frames(stack)): count
        for stack, count in counts.items()
    }


def samples_per_label(state: RunState) -> list[tuple[str, int]]:
    counts = grouped(state.ring, SampleFilter(), Split.COMMAND)
    return [(label, sum(stacks.values())) for label, stacks in counts.items()]


def assert_matches_live_run(player: Player, time: float) -> None:
    replayed, expected = player.state, live_state_at(time)
    assert len(replayed.ring) == len(expected.ring)
    assert replayed.ring.last_time == expected.ring.last_time
    assert replayed.ring.first_time == expected.ring.first_time
    window = SampleFilter(start=time - 10)
    assert counts_by_symbols(replayed, replayed.ring.stack_counts(window)) == counts_by_symbols(
        expected, expected.ring.stack_counts(window)
    )
    assert samples_per_label(replayed) == samples_per_label(expected)
    assert len(list(replayed.ring.iter_samples())) == len(expected.ring)
    assert len(replayed.wait_samples) == len(expected.wait_samples)
    assert list(replayed.markers.items) == list(expected.markers.items)
    assert list(replayed.logs.items) == list(expected.logs.items)
    assert replayed.cluster.nodes == expected.cluster.nodes
    assert replayed.throughput.rate.since(0) == expected.throughput.rate.since(0)
    assert replayed.pipeline == expected.pipeline


@pytest.mark.slow
def test_seeking_in_any_order_reproduces_the_live_state(recording_path: Path) -> None:
    player = Player(Recording.open(recording_path))
    state = player.state
    for offset in (0, 5, 5.25, 30, 12, 12, 3, 40, 0, 39.5):
        player.seek(player.start + offset)
        assert_matches_live_run(player, player.position)
    assert player.state is state


def test_seeking_is_clamped_to_the_recording(recording_path: Path) -> None:
    player = Player(Recording.open(recording_path))
    player.seek(player.start - 100)
    assert player.position == player.start
    player.seek(player.end + 100)
    assert player.position == player.end
    assert_matches_live_run(player, player.end)


def test_revisions_never_repeat_when_seeking_backwards(recording_path: Path) -> None:
    """Otherwise a widget would take different data for unchanged, and not redraw."""
    player = Player(Recording.open(recording_path))
    state = player.state
    seen = set()
    for offset in (10, 20, 10, 20, 10):
        player.seek(player.start + offset)
        parts = (state, state.counters, state.throughput, state.cluster, state.markers, state.logs)
        revisions = tuple(part.revision for part in parts)
        assert revisions not in seen
        seen.add(revisions)


def test_seeking_backwards_gives_the_observed_requests_a_new_revision(recording_path: Path) -> None:
    player = Player(Recording.open(recording_path))
    player.seek(player.start + 20)
    revision = player.state.requests.observed.revision

    player.seek(player.start + 10)

    assert player.state.requests.observed.revision > revision
