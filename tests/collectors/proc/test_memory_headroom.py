"""Tests computing how much more memory a process can use."""

from __future__ import annotations

import resource
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.proc.process import memory_headrooms
from kvtop.linux.cgroups import memory_headroom_of
from kvtop.model.events import MemoryLimit

CGROUP_V2 = {
    "memory.max": "1000",
    "memory.current": "900",
    "memory.stat": "anon 600\nactive_file 100\ninactive_file 200\n",
}
CGROUP_V1 = {
    "memory.limit_in_bytes": "1000",
    "memory.usage_in_bytes": "900",
    "memory.stat": "active_file 1\ntotal_active_file 100\ntotal_inactive_file 200\n",
}


@pytest.mark.parametrize(
    ("files", "expected"),
    [(CGROUP_V2, 400), (CGROUP_V1, 400), (CGROUP_V2 | {"memory.max": "max"}, None)],
    ids=["version 2", "version 1", "no limit"],
)
def test_the_page_cache_of_a_cgroup_counts_as_headroom(
    files: dict[str, str], expected: int | None, tmp_path: Path
) -> None:
    for name, content in files.items():
        (tmp_path / name).write_text(content)

    assert memory_headroom_of(tmp_path) == expected


@pytest.mark.live
def test_a_limit_on_the_address_space_leaves_what_is_not_mapped_yet() -> None:
    limit = 1 << 30
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        resource.prlimit(process.pid, resource.RLIMIT_AS, (limit, limit))
        headrooms = memory_headrooms(process.pid)

    assert 0 < headrooms[MemoryLimit.ADDRESS_SPACE] < limit
    assert headrooms[MemoryLimit.HOST] > 0


@pytest.mark.live
def test_an_unlimited_address_space_is_no_limit() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        resource.prlimit(process.pid, resource.RLIMIT_AS, (resource.RLIM_INFINITY,) * 2)

        assert MemoryLimit.ADDRESS_SPACE not in memory_headrooms(process.pid)
