"""The rules look at a process that grows as soon as they can call that a leak."""

from __future__ import annotations

import pytest

from kvtop.diagnosis.rhythm import Rhythm
from tests.diagnosis.scenario import IN_EPOLL, Scenario


@pytest.mark.parametrize(("bytes_per_second", "is_due"), [(0.0, False), (8e6, True)])
def test_growth_since_the_start_is_looked_at_again_after_ten_seconds(
    bytes_per_second: float, is_due: bool
) -> None:
    growth = {"rss": bytes_per_second}
    scenario = Scenario(9).process(IN_EPOLL, growth=growth)
    rhythm = Rhythm(scenario.state, is_live=False, changed_at=0.0)
    with rhythm.analyzing():
        scenario.extend(2, IN_EPOLL, growth=growth)

    assert rhythm.is_due(is_first=False, has_reason=lambda: True) == is_due
