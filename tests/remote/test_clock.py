"""The estimate of a remote clock's offset, and its error bound."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.remote.clock import RemoteClock

SECONDS = st.floats(0, 5)
START = 1000.0


@given(
    initial_offset=st.floats(-1e6, 1e6),
    drift=st.floats(-50e-6, 50e-6),
    pings=st.lists(st.tuples(SECONDS, SECONDS, SECONDS), min_size=1, max_size=30),
)
def test_the_true_offset_is_within_the_error_for_any_network_delays(
    initial_offset: float, drift: float, pings: list[tuple[float, float, float]]
) -> None:
    clock, received_at = RemoteClock(), START
    for pause, outbound_delay, return_delay in pings:
        sent_at = received_at + pause
        arrived_at = sent_at + outbound_delay
        received_at = arrived_at + return_delay
        true_offset = initial_offset - drift * (arrived_at - START)
        remote_time = arrived_at - true_offset

        clock.measure(sent_at, remote_time, received_at)

        drift_during_ping = 2 * abs(drift) * (received_at - sent_at)
        assert abs(clock.offset - true_offset) <= clock.error + drift_during_ping + 1e-6
        assert clock.remote(clock.local(remote_time)) - remote_time < 1e-6


def test_the_first_ping_sets_the_offset_to_its_midpoint() -> None:
    clock = RemoteClock()

    clock.measure(10.0, 110.0, 11.0)

    assert (clock.offset, clock.error) == (-99.5, 0.5)


def test_a_faster_ping_reduces_the_error() -> None:
    clock = RemoteClock()
    clock.measure(10.0, 110.0, 11.0)

    clock.measure(12.0, 112.3, 12.6)

    assert -100.0 <= clock.offset <= -99.7 + 1e-9
    assert clock.error < 0.5


def test_a_ping_that_agrees_with_the_offset_does_not_move_it() -> None:
    clock = RemoteClock()
    clock.measure(10.0, 110.0, 11.0)
    clock.measure(12.0, 112.3, 12.6)
    offset = clock.offset

    clock.measure(13.0, 113.4, 14.0)

    assert clock.offset == offset


def test_the_estimate_starts_over_after_the_host_was_suspended() -> None:
    clock = RemoteClock()
    clock.measure(10.0, 10.0, 10.01)

    clock.measure(3610.0, 20.0, 3610.01)

    assert abs(clock.offset - 3590) < 0.01
    assert clock.error < 0.01
