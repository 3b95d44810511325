"""The scheduler keeps periodic work within its budget. Its clocks are simulated."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import inf

import pytest

from kvtop.util.scheduler import HURRIED_SHARE, Job, Scheduler

BUDGET = 0.04


class Machine:
    """A scheduler whose time passes only when it is told to."""

    def __init__(self) -> None:
        self.now = self.cpu_seconds = 0.0
        self.scheduler = Scheduler(BUDGET, lambda: self.now, lambda: self.cpu_seconds)

    def job(self, longest_interval: float = inf) -> Job:
        """Return a job that wants to run once a second."""
        return Job(1.0, longest_interval, scheduler=self.scheduler)

    def work(self, cpu_seconds: float) -> None:
        """Use some CPU time."""
        self.cpu_seconds += cpu_seconds

    def run(self, costs: Mapping[Job, float], seconds: int = 600) -> Counter[Job]:
        """Offer each job a turn every second, and return how often each took it."""
        runs = Counter[Job]()
        for _ in range(seconds):
            self.now += 1
            for job, cost in costs.items():
                if job.is_due:
                    with job:
                        self.work(cost)
                    runs[job] += 1
        return runs


def test_jobs_within_the_budget_run_as_often_as_they_want() -> None:
    machine = Machine()

    runs = machine.run({machine.job(): 0.02, machine.job(): 0.015})

    assert list(runs.values()) == [600, 600]


@pytest.mark.parametrize("cost", [0.05, 0.5])
def test_the_sum_of_expensive_jobs_does_not_grow_with_their_cost(cost: float) -> None:
    machine = Machine()

    machine.run({machine.job(): cost for _ in range(4)}, seconds=3000)

    assert machine.cpu_seconds / machine.now == pytest.approx(BUDGET, rel=0.15)


def test_a_cheap_job_is_not_slowed_down_for_an_expensive_one() -> None:
    machine = Machine()
    cheap, expensive = machine.job(), machine.job()

    runs = machine.run({cheap: 0.01, expensive: 0.3})

    assert runs[cheap] == 600
    assert expensive.interval == pytest.approx(0.3 / (BUDGET - 0.01), rel=0.01)


def test_a_job_is_not_slowed_beyond_its_longest_interval() -> None:
    machine = Machine()
    job = machine.job(longest_interval=5.0)

    assert machine.run({job: 1.0})[job] == 120


def test_a_job_that_has_stopped_leaves_its_share_to_the_others() -> None:
    machine = Machine()
    hidden, shown = machine.job(4.0), machine.job()
    machine.run({hidden: 0.06, shown: 0.035})
    assert shown.interval > 1

    machine.run({shown: 0.035}, seconds=20)

    assert shown.interval == 1


def test_a_hurried_job_gets_a_share_that_the_budget_has_no_room_for() -> None:
    machine = Machine()
    fixed, job = machine.job(1.0), machine.job()
    job.hurry(100)

    machine.run({fixed: BUDGET, job: 0.06}, seconds=50)

    assert job.interval == pytest.approx(0.06 / HURRIED_SHARE)


def test_a_change_makes_a_resting_job_due() -> None:
    machine = Machine()
    job = machine.job()
    machine.run({job: 1.0}, seconds=3)
    assert not job.is_due

    machine.scheduler.wake_all()

    assert job.is_due


def test_a_job_is_not_charged_for_one_that_it_calls() -> None:
    machine = Machine()
    pane, diagnosis = machine.job(), machine.job()

    with pane:
        machine.work(0.01)
        with diagnosis:
            machine.work(0.2)

    assert (pane.cost, diagnosis.cost) == pytest.approx((0.01, 0.2))


@pytest.mark.parametrize(("now", "delay"), [(10.2, 0.8), (10.7, 1.3)])
def test_a_rest_ends_on_a_multiple_of_the_interval(now: float, delay: float) -> None:
    machine = Machine()
    machine.now = now

    assert machine.job().delay == pytest.approx(delay)
