"""Tests choosing between high-frequency and normal samples, by how long a command ran."""

import struct

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.sampling.short_run import FAST_FREQUENCY, ShortRun
from kvtop.model.events import StackSample

NORMAL = StackSample(1.0, 7, 7, "app", "cpu-clock:u", 10_000_000, 0)
FAST = StackSample(1.0, 7, 7, "app", "short_run:u", 2_500_000, 0)


def test_a_short_run_gets_only_the_fast_samples_under_the_name_of_their_event() -> None:
    run = ShortRun()
    assert run.add([FAST, NORMAL, FAST]) == []
    assert run.decide(is_short=True) == 2 * [FAST._replace(event="cpu-clock:u")]


def test_a_long_run_gets_only_the_normal_samples_even_if_fast_ones_arrive_late() -> None:
    run = ShortRun()
    run.add([FAST, NORMAL, FAST])
    assert run.decide(is_short=False) == [NORMAL]
    assert run.add([FAST, NORMAL]) == [NORMAL]


def raw(kind: int, body: bytes = bytes(24)) -> pipe.Record:
    return pipe.as_record(pipe.HEAD.pack(kind, 0, pipe.HEAD.size + len(body)) + body)


SAMPLE_TYPE = pipe.TID | pipe.TIME | pipe.PERIOD
ATTR, EXIT = raw(pipe.HEADER_ATTR, struct.pack("=24xQ16x", SAMPLE_TYPE)), raw(pipe.EXIT)
RAW_NORMAL, RAW_FAST = (
    raw(pipe.SAMPLE, struct.pack("=16xQ", round(1e9 / hertz))) for hertz in (99, FAST_FREQUENCY)
)


def test_fast_samples_are_unwound_only_at_the_exit() -> None:
    run = ShortRun()
    assert run.postpone_fast_samples([ATTR, RAW_FAST, RAW_NORMAL]) == [ATTR, RAW_NORMAL]
    assert run.postpone_fast_samples([EXIT, RAW_FAST]) == [RAW_FAST, EXIT, RAW_FAST]


def test_the_fast_samples_of_a_long_run_are_never_unwound() -> None:
    run = ShortRun()
    run.postpone_fast_samples([ATTR, RAW_FAST])
    run.decide(is_short=False)
    assert run.postpone_fast_samples([RAW_FAST, EXIT]) == [EXIT]
