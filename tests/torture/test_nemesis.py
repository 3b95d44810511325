"""Tests that the nemesis keeps injecting faults, or else fails the run."""

from __future__ import annotations

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest

from kvtop.workload.clerk.clerk import OutcomeUnknown, Refused
from kvtop.workload.rpc.addresses import NodeAddress
from tests.torture.nemesis import Nemesis


@pytest.fixture
async def nemesis(monkeypatch: pytest.MonkeyPatch) -> Nemesis:
    """A nemesis that never pauses, with a cluster that does not exist."""
    monkeypatch.setattr(Nemesis, "_sleep", AsyncMock())
    cluster = Mock(addresses={0: NodeAddress("127.0.0.1", 1)}, running=[0])
    return Nemesis(cluster, random.Random(0))


async def test_a_member_change_ends_if_a_response_is_lost(nemesis: Nemesis) -> None:
    outcomes = [None, OutcomeUnknown(), Refused("this change would have no effect"), None]
    change = AsyncMock(side_effect=outcomes)
    nemesis._clerk = Mock(change=change)

    assert await nemesis.change_member()
    assert change.await_count == len(outcomes)


async def test_a_fault_that_does_not_end_fails_the_run(
    nemesis: Nemesis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.torture.nemesis._MAX_FAULT_SECONDS", 0.0)
    nemesis.faults["endless"] = asyncio.Event().wait

    with pytest.raises(TimeoutError, match="the fault 'endless' did not end"):
        await nemesis.run(["endless"])
