"""Reports on a live cluster have complete stacks and data from every collector."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvtop.collectors.bpf.python_program import why_not_in_kernel
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import RuntimeSampleBatch, SampleBatch
from kvtop.model.profile.frames import Frame, FrameKind
from tests.e2e.reports import Report, reports_until
from tests.environment import KERNEL_SAMPLES, needs_perf

pytestmark = [pytest.mark.live, pytest.mark.slow, needs_perf]

NODES = {"node0", "node1", "node2"}


def increase_of(counter: str, reports: list[Report]) -> int:
    """Return how much a counter of the sample stream grew from the first report to the last."""
    first = reports[0]["profile"]["stream"] or {}
    last = reports[-1]["profile"]["stream"] or {}
    return int(last.get(counter, 0) - first.get(counter, 0))


def has_enough_samples(reports: list[Report]) -> bool:
    return len(reports) >= 10 and increase_of("samples", reports) > 300


def recorded_frames(path: Path) -> list[Frame]:
    """Return the frames of all stacks that perf took, and without BPF those of the sampler."""
    recording = Recording.open(path)
    kinds = SampleBatch if why_not_in_kernel() is None else SampleBatch | RuntimeSampleBatch
    batches = [event for event in recording.events() if isinstance(event, kinds)]
    stacks = {sample.stack for batch in batches for sample in batch.samples}
    table = recording.table
    return [table.frame(frame) for stack in stacks for frame in table.frames(stack)]


def test_stacks_are_complete_and_have_python_native_and_kernel_frames(tmp_path: Path) -> None:
    recording = tmp_path / "run.kvtop"

    reports = reports_until(has_enough_samples, "--record", str(recording))

    assert increase_of("truncated", reports) <= 0.05 * increase_of("samples", reports)
    profile = reports[-1]["profile"]
    kinds = {symbol["kind"] for symbol in profile["hot_symbols"]}
    assert {"managed", "native"} <= kinds
    assert "kernel" in kinds or not KERNEL_SAMPLES.works
    assert sum(symbol["samples"] for symbol in profile["hot_symbols"]) <= profile["samples"]
    # A report lists only the hottest functions, whereas the recording has every stack.
    raft_functions = {
        frame.symbol
        for frame in recorded_frames(recording)
        if frame.kind is FrameKind.MANAGED and "/workload/raft/" in frame.file
    }
    assert len(raft_functions) > 3


def intervals_with_operations(reports: list[Report]) -> list[dict[str, Any]]:
    """Return the load statistics, without idle intervals, whose latencies are null."""
    intervals = [report["stress"] for report in reports if report["stress"]]
    return [interval for interval in intervals if interval["operations"]]


def cluster_is_serving(reports: list[Report]) -> bool:
    last = reports[-1]
    if len(intervals_with_operations(reports)) <= 3 or not last["leader"]:
        return False
    if last["stress"]["total_operations"] <= 100:
        return False
    # A node that starts late syncs its first entries before it commits them, so wait for both.
    return all(node["fdatasync_p99"] and node["commit"] for node in last["nodes"])


def test_the_report_has_data_from_every_collector() -> None:
    reports = reports_until(cluster_is_serving, "--rate", "400")

    last = reports[-1]
    assert last["leader"] in NODES
    assert {node["state"] for node in last["nodes"]} == {"up"}
    assert {usage["label"] for usage in last["usage"]} >= {*NODES, "client0"}
    assert last["stress"]["total_operations"] > 100
    for interval in intervals_with_operations(reports):
        assert interval["p50"] <= interval["p99"] <= interval["p999"]
    task_clock = {
        counter["label"]: counter["value"]
        for counter in last["counters"]
        if counter["event"] == "task-clock"
    }
    assert all(task_clock[node] > 0 for node in NODES)
    assert last["overhead"]["cpu_percent"] > 0
