"""Tests which CPU time is charged to a cluster member."""

import gc
import time

from kvtop.collectors.cluster.budget import MemberBudget


def test_a_collection_of_all_garbage_is_not_charged() -> None:
    data = [[index] for index in range(500_000)]
    budget = MemberBudget()
    began = time.thread_time()

    budget.call(gc.collect)

    assert budget.spent_seconds < (time.thread_time() - began) / 2
    del data
