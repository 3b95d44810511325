"""The collector emits what it measures, or says how to enable measuring."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import socket
from unittest.mock import Mock

import pytest

from kvtop.collectors.bpf.collector import BpfCollector
from kvtop.linux.libbpf import OldLibbpfError
from kvtop.model.events import (
    CollectorStatus,
    Event,
    Health,
    RequestObservations,
    Role,
    ServedRequests,
    Target,
)
from tests.collectors.helpers import collect, of_kind, running, until
from tests.collectors.requests.live import get, serving
from tests.environment import BPF, BPF_KERNEL, NOBODY, OTHER_USER, needs, needs_bpf
from tests.machine import on_machine

pytestmark = pytest.mark.live


def targets(pid: int) -> list[Target]:
    return [Target("server", pid, Role.OTHER)]


@needs_bpf
async def test_requests_are_emitted_with_their_traces() -> None:
    events: list[Event] = []
    with serving() as server:

        def send_and_check() -> list[RequestObservations]:
            server.exchange(get("/users/7"))
            return of_kind(events, RequestObservations)

        async with running(BpfCollector(targets(server.pid), max_hops=0), events.append):
            reports = await until(send_and_check)

    routes = [route for stats in of_kind(events, ServedRequests) for route in stats.routes]
    assert {route.name for route in routes} == {"GET /users/{id}"}
    assert {request.name for request in reports[0].exchanges} == {"GET /users/{id}"}
    assert of_kind(events, CollectorStatus)[-1].health is Health.OK


@needs_bpf
async def test_a_program_that_the_kernel_rejects_is_reported() -> None:
    load = Mock(side_effect=OSError(errno.EINVAL, "cannot load the BPF program"))
    with serving() as server:
        events = await collect(BpfCollector(targets(server.pid), 0, load=load), bool)

    [status] = of_kind(events, CollectorStatus)
    assert status.health is Health.UNAVAILABLE
    assert status.text.endswith("kvtop cannot load the BPF program; run kvtop doctor.")


@needs_bpf
async def test_an_old_libbpf_is_reported_with_its_own_fix() -> None:
    load = Mock(side_effect=OldLibbpfError(errno.ESRCH, "needs libbpf 1.0"))
    with serving() as server:
        events = await collect(BpfCollector(targets(server.pid), 0, load=load), bool)

    [status] = of_kind(events, CollectorStatus)
    assert "kvtop needs libbpf 1.0; build libbpf" in status.text


@needs(BPF_KERNEL)
def test_an_ordinary_user_is_told_how_to_enable_measuring() -> None:
    """Under root, the target is a process whose descriptors that user may not see."""
    user = NOBODY if BPF.works or OTHER_USER.works else 0
    collector = BpfCollector(targets(os.getpid()), max_hops=0)

    with socket.socket():
        events = on_machine({}, lambda: asyncio.run(collect(collector, bool)), user)

    [status] = of_kind(events, CollectorStatus)
    assert status.health is Health.UNAVAILABLE
    assert re.match("Requests are not measured: .*(with sudo|--cap-add BPF)", status.text)
