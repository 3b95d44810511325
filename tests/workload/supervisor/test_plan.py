"""Clusters that start at the same time never choose the same port."""

from __future__ import annotations

import random
import socket

import pytest

from kvtop.workload.supervisor.plan import free_ports

pytestmark = pytest.mark.live


def test_a_port_is_not_chosen_again_before_its_server_listens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Both calls try the same ports in the same order.
    monkeypatch.setattr(random, "sample", lambda ports, count: ports[:count])

    first, second = free_ports(3), free_ports(3)

    assert not set(first) & set(second)


def test_a_server_can_listen_on_a_reserved_port() -> None:
    (port,) = free_ports(1)

    with socket.create_server(("127.0.0.1", port)) as server:
        assert server.getsockname()[1] == port
