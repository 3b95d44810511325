"""A detuned frequency samples all phases of a loop."""

import random

import pytest

from kvtop.util.detuning import detuned

SAMPLES = 1000


def draws(frequency: int) -> list[float]:
    """Return the frequencies of many runs."""
    random.seed(frequency)
    return [detuned.__wrapped__(frequency) for _ in range(300)]


def share_of_first_third(sampling_hz: float, loop_hz: float) -> float:
    return sum(n * loop_hz / sampling_hz % 1 < 1 / 3 for n in range(SAMPLES)) / SAMPLES


@pytest.mark.parametrize("frequency", [19, 25, 99, 400])
@pytest.mark.parametrize("loop_hz", [50, 60, 100, 1000, None])
def test_no_run_is_in_step_with_a_common_timer_or_the_nominal_frequency(
    frequency: int, loop_hz: int | None
) -> None:
    shares = [share_of_first_third(drawn, loop_hz or frequency) for drawn in draws(frequency)]

    assert shares == pytest.approx([1 / 3] * len(shares), abs=0.04)


def test_runs_differ_and_never_sample_more_often_than_asked() -> None:
    frequencies = draws(99)

    assert len(set(frequencies)) > 100
    assert 93 < min(frequencies) < max(frequencies) < 97.1
