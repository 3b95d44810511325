"""Tests reading the several pages of one member."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kvtop.collectors.cluster.budget import MemberBudget
from kvtop.collectors.cluster.pages import TIMEOUT_SECONDS, Address, PageReader
from kvtop.util.http_client import HttpConnection, TimedOutError
from tests.collectors.cluster.stores import describe

DESCRIPTION = """
ports = [1]
pages = {first = "/first", blocked = "/blocked", last = "/last"}
figures = {role = "first: leads", keys = "last: keys"}
"""


@pytest.mark.parametrize(("seconds_of_page", "patience"), [(0.01, 1.0), (1.5, TIMEOUT_SECONDS)])
async def test_a_blocked_page_does_not_hold_up_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seconds_of_page: float, patience: float
) -> None:
    page = Mock(status=200, body=b"leads 1\nkeys 5", seconds=seconds_of_page)
    request = AsyncMock(side_effect=[page, TimedOutError("blocked"), page])
    monkeypatch.setattr(HttpConnection, "request", request)
    reader = PageReader(describe(tmp_path, DESCRIPTION), Address("127.0.0.1", 1), MemberBudget())

    _, figures = await reader.read()

    assert figures.keys == 5
    timeouts = [call.args[-1] for call in request.call_args_list]
    assert timeouts == [TIMEOUT_SECONDS, patience, patience]
