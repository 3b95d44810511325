"""The choice between the normal and the fast event of a command."""

from kvtop.collectors.perf.short_run import ShortRun
from kvtop.model.events import StackSample

NORMAL = StackSample(1.0, 7, 7, "app", "cpu-clock:u", 10_000_000, 0)
FAST = StackSample(1.0, 7, 7, "app", "short_run:u", 2_500_000, 0)


def test_a_short_run_gets_only_the_fast_samples_under_the_name_of_their_event() -> None:
    run = ShortRun(has_cycles=False)
    assert run.add([FAST, NORMAL, FAST]) == []
    assert run.decide(is_short=True) == 2 * [FAST._replace(event="cpu-clock:u")]


def test_a_long_run_gets_only_the_normal_samples_even_if_fast_ones_arrive_late() -> None:
    run = ShortRun(has_cycles=False)
    run.add([FAST, NORMAL, FAST])
    assert run.decide(is_short=False) == [NORMAL]
    assert run.add([FAST, NORMAL]) == [NORMAL]
