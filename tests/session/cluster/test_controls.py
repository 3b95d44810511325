"""Which faults and load changes each kind of session offers."""

from __future__ import annotations

import os
from typing import get_args

import pytest

from kvtop.config.settings import DEFAULT_RATE, DEFAULT_RATE_ON_ONE_CPU
from kvtop.model.events import NodeState
from kvtop.session import make_session
from kvtop.session.cluster.controls import LOAD_STEPS, UNLIMITED, next_load
from kvtop.session.cluster.started import ClusterSession
from kvtop.session.cluster.supervisor import ChildStatus
from kvtop.session.errors import FaultError
from kvtop.workload.supervisor.protocol import (
    Fault,
    Heal,
    Kill,
    Partition,
    Pause,
    Restart,
    RestoreDisk,
    Resume,
    SlowDisk,
)
from tests.factories.session import config, controls_of

ALL_FAULTS = set(get_args(Fault))


@pytest.mark.live
@pytest.mark.parametrize(
    ("options", "faults"),
    [
        ((), ALL_FAULTS),
        (("--nodes", "1"), ALL_FAULTS - {Partition, Heal}),
        (("--cluster", "etcd"), {Kill, Pause, Resume, Restart}),
        (("--readonly",), set()),
        (("--attach", "1"), set()),
        (("--endpoints", "127.0.0.1:1"), set()),
    ],
)
def test_supported_faults_depend_on_the_target(options: tuple[str, ...], faults: set[type]) -> None:
    controls = make_session(config(*options)).controls

    assert (set() if controls is None else controls.supported_faults) == faults


def session_with(child: ChildStatus, *options: str) -> ClusterSession:
    session = make_session(config(*options))
    assert isinstance(session, ClusterSession)
    session._cluster.children[child.name] = child
    return session


def test_etcd_refuses_a_partition() -> None:
    session = session_with(ChildStatus("node0", "node", 1, NodeState.UP, 1), "--cluster", "etcd")

    with pytest.raises(FaultError, match="does not support"):
        controls_of(session).inject(Partition("node0"))


@pytest.mark.parametrize(
    ("state", "fault", "reason"),
    [
        (NodeState.DOWN, Partition("node0"), "restart it first"),
        (NodeState.DOWN, SlowDisk("node0"), "restart it first"),
        (NodeState.UP, Heal("node0"), "is not partitioned"),
        (NodeState.UP, RestoreDisk("node0"), "no injected disk delay"),
    ],
)
def test_a_fault_that_does_not_apply_is_refused(
    state: NodeState, fault: Fault, reason: str
) -> None:
    session = session_with(ChildStatus("node0", "node", 1, state, 1))

    with pytest.raises(FaultError, match=reason):
        controls_of(session).inject(fault)


@pytest.mark.live
@pytest.mark.parametrize(
    "options",
    [("--readonly",), ("--no-stress",), ("--attach", "1"), ("--endpoints", "127.0.0.1:1")],
)
def test_load_is_none_where_it_cannot_be_changed(options: tuple[str, ...]) -> None:
    session = make_session(config(*options))

    if session.controls is not None:
        session.controls.change_load(faster=True)

    assert session.load is None


@pytest.mark.parametrize(
    ("load", "faster", "expected"),
    [
        (LOAD_STEPS[1], True, LOAD_STEPS[2]),
        (LOAD_STEPS[1], False, LOAD_STEPS[0]),
        (LOAD_STEPS[1] + 1, False, LOAD_STEPS[1]),
        (LOAD_STEPS[0], False, LOAD_STEPS[0]),
        (LOAD_STEPS[-1], True, UNLIMITED),
        (UNLIMITED, True, UNLIMITED),
        (UNLIMITED, False, LOAD_STEPS[-1]),
    ],
)
def test_load_moves_one_step(load: int, faster: bool, expected: int) -> None:
    assert next_load(load, faster) == expected


@pytest.mark.parametrize(("cpus", "rate"), [(1, DEFAULT_RATE_ON_ONE_CPU), (64, DEFAULT_RATE)])
def test_default_load_depends_on_the_usable_cpus(
    cpus: int, rate: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(cpus)))

    assert make_session(config()).load == rate
