"""The findings about a member whose disk has no space."""

from __future__ import annotations

import pytest

from kvtop.model.events import DiskSpace, NodeDisks, NodeState
from tests.factories.watched_cluster import Watched

SIZE = 20_000_000_000
FULL = DiskSpace("/data", SIZE, 0)


def cluster_with(disk: DiskSpace) -> Watched:
    cluster = Watched()
    cluster.state.apply(NodeDisks(cluster.now, "n0", (DiskSpace("/", SIZE, SIZE), disk)))
    return cluster


@pytest.mark.parametrize(
    "disk",
    [
        FULL,
        DiskSpace("/data", SIZE, 0, reserved_bytes=16 << 20),
        DiskSpace("/data", SIZE, SIZE // 2, available_inodes=0),
    ],
)
def test_a_member_that_lives_on_with_a_full_disk_is_named(disk: DiskSpace) -> None:
    cluster = cluster_with(disk)

    assert cluster.headline_after(1) == "Follower n0 has no space left on its disk"
    assert cluster.shown[0].recommendation == "free some space in /data"


@pytest.mark.parametrize(
    "disk",
    [
        DiskSpace("/data", SIZE, 2 << 20),
        DiskSpace("/data", SIZE, 0, reserved_bytes=SIZE // 20),
        DiskSpace("/tiny", 65536, 60000),
        DiskSpace("/unlimited", 0, 0),
    ],
)
def test_a_disk_that_still_takes_writes_is_not_full(disk: DiskSpace) -> None:
    assert cluster_with(disk).headline_after(1).startswith("Healthy")


def test_a_member_that_has_exited_needs_space_before_a_restart() -> None:
    cluster = cluster_with(FULL)
    cluster.nodes["n0"].status = {"state": NodeState.DOWN}

    assert cluster.headline_after(1).startswith("Follower n0 is down, and its disk has no space")
    assert cluster.shown[0].recommendation == "free some space in /data, then restart n0"
