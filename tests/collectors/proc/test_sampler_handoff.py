"""Each moment of a thread is reported by the poller or by a runtime's sampler, never by both."""

from kvtop.collectors.proc.sampler_handoff import Handover
from kvtop.collectors.proc.thread_sampler import StateSample
from kvtop.collectors.proc.thread_state import RUNNING


def poll(handover: Handover, start: float, end: float) -> list[tuple[float, float]]:
    kept = handover.from_poller([StateSample(7, 7, start, end, RUNNING)], now=end)
    return [(sample.start, sample.end) for sample in kept]


def sample(handover: Handover, start: float, end: float) -> list[tuple[float, float]]:
    kept = handover.from_runtime([RUNNING.interval(7, 7, start, end)])
    return [(interval.start, interval.end) for interval in kept]


def test_the_poller_stops_where_the_runtimes_sampler_began() -> None:
    handover = Handover()

    assert sample(handover, 1, 2) == [(1, 2)]
    assert poll(handover, 0, 2) == [(0, 1)]


def test_time_that_the_poller_has_reported_is_not_reported_again() -> None:
    handover = Handover()

    assert poll(handover, 0, 2) == [(0, 2)]
    assert sample(handover, 1, 3) == [(2, 3)]


def test_the_poller_takes_back_a_thread_that_is_no_longer_reported() -> None:
    handover = Handover()
    sample(handover, 0, 1)

    assert poll(handover, 1, 5) == []
    assert poll(handover, 5, 6) == [(5, 6)]
