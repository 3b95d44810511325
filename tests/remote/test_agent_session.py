"""What the agent sends: samples with their definitions, and the number that it had to drop."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvtop.config.settings import Config
from kvtop.events import (
    KernelState,
    PipelineStats,
    Precision,
    SampleBatch,
    StackIssueKind,
    StackSample,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.recording.codec import Decoder
from kvtop.recording.samples import SampleDecoder
from kvtop.recording.threads import decode_observations
from kvtop.remote.agent import AgentSession, pack_options
from kvtop.remote.messages import RESET, Outbox
from kvtop.remote.sending import MAX_BACKLOG_BYTES
from kvtop.session.collectors import LocalCollectors
from kvtop.state.run_state import RunInfo, RunState

INFO = RunInfo("", "", "", "", "off", 0.0, 0.0, False)
STATS = PipelineStats(1.0, 5, 2, 0, 0, None, "cycles", 99, "fp")


@pytest.fixture
def session() -> AgentSession:
    """Return a session that has not been started, and whose outbox is never written out."""
    session = AgentSession(Config(attach=(1,)))
    session.outbox = Outbox(-1)
    session.state = RunState(INFO, SampleRing(session._ring.table))
    session.collectors = LocalCollectors(session.config, session.state, session.emit)
    return session


def take_messages(session: AgentSession) -> list[list[Any]]:
    messages = [json.loads(line) for line in session.outbox._lines]
    session.outbox._lines.clear()
    return messages


def batch_of_new_stacks(table: StackTable, first: int, size: int) -> SampleBatch:
    """Return one sample each in the functions f<first>, f<first + 1> and so on."""
    frames = [table.frame_id(f"f{number}", "app") for number in range(first, first + size)]
    stacks = [table.stack_id([frame]) for frame in frames]
    return SampleBatch(tuple(StackSample(1.0, 1, 1, "app", "cycles", 1, stack) for stack in stacks))


def test_both_sides_drop_old_stacks_without_mixing_up_ids(session: AgentSession) -> None:
    remote_table, local_table = session.state.table, StackTable()
    decoder, resets, symbols = SampleDecoder(local_table), 0, []

    for first in range(0, 15_000, 1000):
        session.emit(batch_of_new_stacks(remote_table, first, 1000))
        for message in take_messages(session):
            if message[0] == RESET:
                decoder = SampleDecoder(local_table)
                resets += 1
            elif not decoder.define(message):
                assert decoder.is_batch(message)
                for sample in decoder.batch(message).samples:
                    (frame,) = local_table.frames(sample.stack)
                    symbols.append(local_table.frame(frame).symbol)

    assert symbols == [f"f{number}" for number in range(15_000)]
    assert resets > 1
    assert len(remote_table) < 13_000


def test_statistics_are_sent_unchanged_while_nothing_is_dropped(session: AgentSession) -> None:
    session.emit(STATS)

    (message,) = take_messages(session)
    assert Decoder().value(PipelineStats, message) == STATS


def test_samples_dropped_on_a_slow_connection_are_counted_as_lost(session: AgentSession) -> None:
    session.outbox.backlog = MAX_BACKLOG_BYTES + 1
    session.emit(batch_of_new_stacks(session.state.table, 0, 7))
    assert not take_messages(session)

    session.emit(STATS)

    (message,) = take_messages(session)
    stats = Decoder().value(PipelineStats, message)
    assert stats.lost == STATS.lost + 7
    (issue,) = stats.stack_issues
    assert (issue.kind, issue.object, issue.samples) == (StackIssueKind.LOST, "ssh", 7)


def test_a_slow_connection_gets_life_events_but_no_intervals(session: AgentSession) -> None:
    session.outbox.backlog = MAX_BACKLOG_BYTES + 1
    ran = ThreadInterval(7, 7, 1.0, 2.0, 1.0, KernelState.RUNNING, Precision.TRACED)
    exits = (ThreadExit(2.0, 7, 7),)

    session.emit(ThreadObservations(2.0, (ran,), exits))

    (message,) = take_messages(session)
    assert decode_observations(message, Decoder()) == ThreadObservations(2.0, (), exits)


def test_only_options_that_concern_the_host_are_forwarded() -> None:
    config = Config(attach=(3, 4), frequency=49, event="cycles", call_graph="fp", delay=5)

    options = json.loads(json.dumps(pack_options(config)))

    assert (options["attach"], options["frequency"], options["delay"]) == ([3, 4], 49, 5)
    assert not {"ssh", "output_dir", "record"} & options.keys()
