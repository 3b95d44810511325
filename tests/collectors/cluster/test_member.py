"""Tests the probes of one member."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kvtop.collectors.cluster.figures import Figures
from kvtop.collectors.cluster.member import Member
from kvtop.collectors.cluster.pages import Address
from kvtop.util.async_tasks import cancel
from kvtop.util.http_client import HttpConnection, Response
from tests.collectors.cluster.stores import DESCRIPTION, describe
from tests.collectors.helpers import until

pytestmark = pytest.mark.live


async def test_a_test_read_that_an_overloaded_member_rejects_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = AsyncMock(return_value=Response(429, b""))
    monkeypatch.setattr(HttpConnection, "request", request)
    member = Member(describe(tmp_path, 'test_read = [{ request = "/read" }]' + DESCRIPTION))
    member.set_address(Address("127.0.0.1", 1))
    member.figures = Figures()

    probing = asyncio.create_task(member.probe(Mock()))
    await until(lambda: request.called)
    await cancel(probing)

    probes = member.take_probes()
    assert probes is not None and probes.failed_reads


async def test_a_learner_gets_test_reads_only_once_it_is_promoted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probes = 'ping = "/ping"\ntest_read = [{ request = "/read" }]'
    member = Member(describe(tmp_path, probes + DESCRIPTION))
    member.set_address(Address("127.0.0.1", 1))
    member.figures, member.is_learner = Figures(), True
    paths = []

    def respond(method: str, path: str, *rest: object) -> Response:
        paths.append(path)
        return Response(503 if member.is_learner else 200, b"")

    monkeypatch.setattr(HttpConnection, "request", AsyncMock(side_effect=respond))

    probing = asyncio.create_task(member.probe(Mock()))
    await until(lambda: paths.count("/ping") > 1)
    member.is_learner = False
    await until(lambda: "/read" in paths)
    await cancel(probing)

    taken = member.take_probes()
    assert taken is not None and taken.test_reads and not taken.failed_reads
