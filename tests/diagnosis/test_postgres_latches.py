"""A PostgreSQL backend that waits on its latch, as for a synchronous standby, is not idle."""

from __future__ import annotations

import pytest

from kvtop.analysis.timeline import timeline_of
from kvtop.model.events import KernelState
from kvtop.model.profile.frames import make_frame
from kvtop.model.profile.ring import ALL_SAMPLES
from tests.diagnosis.scenario import SERVER, Scenario
from tests.diagnosis.served import serve
from tests.factories.observed import InState

COMMIT = "CommitTransactionCommand", "SyncRepWaitForLSN", "WaitLatch"


def backend(*functions: str) -> Scenario:
    names = "PostgresMain", *functions, "WaitEventSetWait"
    stack = [make_frame(name, "postgres") for name in names]
    return Scenario().process({}, cpu=0.01, **SERVER).waits(1, KernelState.EVENTS, *stack)


@pytest.mark.parametrize(
    ("functions", "is_idle"),
    [(COMMIT, False), (("secure_read",), True), (("exec_replication_command", "WaitLatch"), True)],
    ids=["commit", "client", "WAL sender"],
)
def test_only_a_wait_within_a_statement_is_active(
    functions: tuple[str, ...], is_idle: bool
) -> None:
    scenario = backend(*functions)

    slices = timeline_of(scenario.state).slices(ALL_SAMPLES)

    assert max(slices, key=lambda piece: piece.seconds).state.is_active is not is_idle


def test_the_headline_names_the_function_that_waits() -> None:
    scenario = serve(backend(*COMMIT), InState(KernelState.EVENTS, 0.9), name="COMMIT")

    assert scenario.headline.endswith("SyncRepWaitForLSN")
