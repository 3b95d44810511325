"""Why a report has no samples."""

from kvtop.model.events import Role, Target, TargetsChanged
from kvtop.report.once.missing_samples import reason_for_no_samples
from tests.factories.run import START, make_state


def test_a_recording_that_ends_at_once_is_not_said_to_have_waited_for_perf() -> None:
    state = make_state(has_cluster=False)
    state.apply(TargetsChanged(START, (Target("shop", 7, Role.OTHER),)))

    assert reason_for_no_samples(state) == "perf had not started sampling yet."
