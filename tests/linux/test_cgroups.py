"""Tests reading cgroup limits, from synthetic files and from a real cgroup if permitted."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

import pytest

from kvtop.collectors.proc.process import ProcessMonitor
from kvtop.collectors.proc.sockets import Sockets
from kvtop.linux import gateway
from kvtop.linux.cgroups import (
    CpuLimit,
    is_frozen,
    most_limited_cpu_cgroup,
    read_cpu_limit,
    read_exceeded_memory_high,
    read_memory_pressure,
)
from kvtop.linux.procfs import ProcStat, proc_text
from tests.collectors.helpers import SPIN, processes
from tests.machine import on_machine

STAT = "nr_periods 90\nnr_throttled 40"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"cpu.max": "150000 100000"}, CpuLimit(1.5, 4.0)),
        ({"cpu.max": "max 100000"}, None),
        ({"cpu.cfs_quota_us": "20000", "cpu.cfs_period_us": "50000"}, CpuLimit(0.4, 2.0)),
        ({"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "50000"}, None),
        ({}, None),
    ],
)
def test_the_cpu_quota_and_throttled_time_are_read(
    tmp_path: Path, files: Mapping[str, str], expected: CpuLimit | None
) -> None:
    for name, text in {"cpu.stat": STAT, **files}.items():
        (tmp_path / name).write_text(f"{text}\n")
    assert read_cpu_limit(tmp_path) == expected


@pytest.mark.live
@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"memory.max": "5000", "memory.current": "4900"}, (5000, 7)),
        ({"memory.max": "5000", "memory.current": "900"}, (0, None)),
        ({"memory.max": "max", "memory.current": "900"}, (0, None)),
        ({"memory.max": "max", "memory.high": "5000", "memory.current": "4900"}, (5000, 7)),
        ({"memory.max": "5000", "memory.high": "max", "memory.current": "4900"}, (5000, 7)),
        ({"memory.max": "5100", "memory.high": "5000", "memory.current": "4900"}, (5000, 7)),
        ({"memory.limit_in_bytes": "5000", "memory.usage_in_bytes": "5000"}, (5000, 80)),
        ({}, (0, None)),
    ],
)
def test_a_cgroup_at_its_memory_limit_is_detected(
    tmp_path: Path, files: Mapping[str, str], expected: tuple[int, int | None]
) -> None:
    (tmp_path / "memory").symlink_to(".")  # cgroup v1 has a directory per controller.
    stat = "cache 9\nworkingset_refault_anon 3\nworkingset_refault_file 4\n"
    stat += "total_workingset_refault_anon 30\ntotal_workingset_refault_file 50"
    for name, text in {"memory.stat": stat, **files}.items():
        (tmp_path / name).write_text(f"{text}\n")
    result = on_machine({"/sys/fs/cgroup": tmp_path}, lambda: read_memory_pressure(os.getpid()))
    assert result == expected


@pytest.mark.live
@pytest.mark.parametrize(("high", "expected"), [("4000", 4000), ("5000", 0), ("max", 0)])
def test_a_cgroup_above_memory_high_is_detected(tmp_path: Path, high: str, expected: int) -> None:
    (tmp_path / "memory").symlink_to(".")
    (tmp_path / "memory.current").write_text("4900\n")
    (tmp_path / "memory.high").write_text(f"{high}\n")

    read = partial(read_exceeded_memory_high, os.getpid())

    assert on_machine({"/sys/fs/cgroup": tmp_path}, read) == expected


@pytest.mark.live
def test_limits_are_read_in_the_first_seconds_after_the_boot() -> None:
    stat = ProcStat(os.getpid(), "python", "R", 1, cpu=0, threads=1, started=0, rss=0)
    process = ProcessMonitor("python", stat.pid, stat, Sockets(), lambda pid, processes: None)

    assert process.read_activity(stat, now=1.0, interval=1.0).io.max_open_files


@pytest.mark.live
def test_only_refaults_are_attributed_to_the_memory_limit(tmp_path: Path) -> None:
    def reported_faults() -> Iterator[int]:
        begin = ProcStat(os.getpid(), "python", "R", 1, cpu=0, threads=1, started=0, rss=0)
        process = ProcessMonitor("python", begin.pid, begin, Sockets(), lambda pid, processes: None)
        for faults, refaults in (50, 7), (100, 7), (150, 27), (155, 87):
            (tmp_path / "memory.stat").write_text(f"workingset_refault_file {refaults}\n")
            yield process.read_activity(
                begin._replace(major_faults=faults), 1.0, 1.0
            ).memory.major_faults

    (tmp_path / "memory").symlink_to(".")
    for name in "memory.max", "memory.current":
        (tmp_path / name).write_text("5000\n")
    result = on_machine({"/sys/fs/cgroup": tmp_path}, lambda: list(reported_faults()))
    assert result == [0, 0, 20, 5]


def make_limited_group() -> Path:
    """Create a cgroup with a quota of 0.1 CPUs and a subgroup, or skip the test."""
    hierarchies = Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/cpu")
    for top in hierarchies:
        group = top / f"kvtop-{os.getpid()}"
        if not os.access(top / "cgroup.procs", os.W_OK):
            continue
        group.mkdir()
        for name, text in ("cpu.max", "10000 100000"), ("cpu.cfs_quota_us", "10000"):
            if (group / name).exists():
                (group / name).write_text(text)
                (group / "inner").mkdir()
                return group
        group.rmdir()
    pytest.skip("cannot create a cgroup with a CPU limit here")


@pytest.mark.live
def test_the_limit_of_a_parent_cgroup_applies() -> None:
    group = make_limited_group()
    try:
        with processes(SPIN) as (busy,):
            (group / "inner" / "cgroup.procs").write_text(str(busy.pid))
            assert most_limited_cpu_cgroup(busy.pid) == group
            while (limit := read_cpu_limit(group)) == CpuLimit(0.1, 0.0):
                assert proc_text(f"{busy.pid}/stat")
            assert limit is not None and limit.throttled_seconds > 0
            # A cgroup can be removed only when it is empty.
            (group.parent / "cgroup.procs").write_text(str(busy.pid))
    finally:
        (group / "inner").rmdir()
        group.rmdir()


@pytest.mark.live
def test_a_frozen_cgroup_of_version_2_is_detected() -> None:
    tops = Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified")
    top = next(
        (
            directory
            for directory in tops
            if os.access(directory / "cgroup.subtree_control", os.W_OK)
        ),
        None,
    )
    if top is None:
        pytest.skip("cannot create a cgroup here")
    group = top / f"kvtop-frozen-{os.getpid()}"
    group.mkdir()
    try:
        with processes(SPIN) as (busy,):
            (group / "cgroup.procs").write_text(str(busy.pid))
            assert not is_frozen(busy.pid)

            (group / "cgroup.freeze").write_text("1")
            while "frozen 1" not in (group / "cgroup.events").read_text():
                os.sched_yield()

            assert is_frozen(busy.pid)
            (top / "cgroup.procs").write_text(str(busy.pid))
    finally:
        group.rmdir()


@pytest.mark.live
def test_a_file_that_only_has_the_name_of_a_limit_is_refused(tmp_path: Path) -> None:
    (tmp_path / "cpu.max").write_text("10000 100000\n")
    with pytest.raises(OSError, match="not a file of a cgroup"):
        gateway.open_cgroup_file(os.getpid(), str(tmp_path / "cpu.max"))
