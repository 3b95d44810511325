"""What doctor concludes from the report of its trial run."""

from __future__ import annotations

import pytest

from kvtop.commands.doctor.check import Area, ok
from kvtop.commands.doctor.trial_run import judge_profile


@pytest.mark.parametrize(("lost", "reason"), [(0, "none names"), (8806, "could not keep up")])
def test_a_missing_function_is_explained_by_lost_records(lost: int, reason: str) -> None:
    profile = {"samples": 13, "functions": [{"symbol": "main"}], "stream": {"lost": lost}}

    assert reason in judge_profile(ok(Area.TRIAL_RUN, "a short program", ""), profile).detail


@pytest.mark.parametrize(("lost", "reason"), [(0, "no samples"), (8806, "could not keep up")])
def test_a_lack_of_samples_is_explained_by_lost_records(lost: int, reason: str) -> None:
    profile = {"samples": 0, "no_samples": "None came.", "functions": [], "stream": {"lost": lost}}

    assert reason in judge_profile(ok(Area.TRIAL_RUN, "a short program", ""), profile).detail
