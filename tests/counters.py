"""Makes kvtop and the real perf find no hardware counters, ordinary ones, or hybrid ones.

perf reads the PMUs from a copy of /sys, and a preloaded library turns their events into the CPU
clock. That needs no privileges. It imitates neither multiplexing nor a period that changes.
"""

from __future__ import annotations

import os
import platform
from enum import StrEnum
from pathlib import Path

import pytest

from tests.collectors.helpers import compiled

needs_imitated_counters = pytest.mark.skipif(
    platform.machine() != "x86_64" or not {0, 1} <= os.sched_getaffinity(0),
    reason="needs the CPUs 0 and 1 of an x86-64 machine",
)
_SYSFS = Path("/sys")
_PMUS = Path("bus/event_source/devices")
_CPU_CORE_TYPE, _CPU_ATOM_TYPE = 4, 10
"""The perf event types of the two simulated PMUs. The kernel gives the first core PMU the type
PERF_TYPE_RAW, and a further one any free number."""


class Counters(StrEnum):
    """The kind of hardware counters that a simulated processor has."""

    NONE = "none"
    ORDINARY = "ordinary"
    HYBRID = "hybrid"
    """CPU 0 is a ``cpu_core`` and CPU 1 a ``cpu_atom``. Nothing is counted on the others."""


def imitate(counters: Counters, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give these counters to every program that the test starts from now on."""
    flags = ["-shared", "-fPIC", *(["-DNO_COUNTERS"] if counters is Counters.NONE else [])]
    library = compiled(directory, "imitated_counters.c", *flags, name="imitated_counters.so")
    pmus = directory / "sys" / _PMUS
    pmus.mkdir(parents=True)
    for entry in _SYSFS.iterdir():
        if entry.name != "bus":
            (directory / "sys" / entry.name).symlink_to(entry)
    for name in ("software", "tracepoint"):
        if (_SYSFS / _PMUS / name).exists():
            (pmus / name).symlink_to(_SYSFS / _PMUS / name)
    if counters is Counters.ORDINARY:
        _add_pmu(pmus / "cpu", _CPU_CORE_TYPE)
    elif counters is Counters.HYBRID:
        _add_pmu(pmus / "cpu_core", _CPU_CORE_TYPE, cpu=0)
        _add_pmu(pmus / "cpu_atom", _CPU_ATOM_TYPE, cpu=1)
    monkeypatch.setenv("SYSFS_PATH", str(directory / "sys"))
    monkeypatch.setenv("LD_PRELOAD", str(library))


def list_topdown(directory: Path) -> Path:
    """List Intel's top-down events in the /sys that `imitate` made, and return their directory."""
    pmu = directory / "sys" / _PMUS / "cpu"
    if not pmu.exists():
        _add_pmu(pmu, _CPU_CORE_TYPE)
    (pmu / "type").write_text("0\n")  # PERF_TYPE_HARDWARE, whose events are imitated.
    parts = "retiring", "bad-spec", "fe-bound", "be-bound"
    for number, name in enumerate(("slots", *(f"topdown-{part}" for part in parts)), 1):
        (pmu / "events" / name).write_text(f"event={number}\n")
    return pmu / "events"


def _add_pmu(path: Path, pmu_type: int, cpu: int | None = None) -> None:
    (path / "events").mkdir(parents=True)
    (path / "format").mkdir()
    (path / "format" / "event").write_text("config:0-7\n")
    (path / "type").write_text(f"{pmu_type}\n")
    if cpu is not None:
        (path / "cpus").write_text(f"{cpu}\n")
