"""The live profile of the cluster: whole stacks, the Raft code by name, all sources."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvtop.events import SampleBatch
from kvtop.profile.frames import FrameKind
from kvtop.recording.reader import Recording

pytestmark = pytest.mark.e2e


def reports_until(
    enough: Callable[[list[dict[str, Any]]], object], *argv: str
) -> list[dict[str, Any]]:
    """The reports of a run that goes on until they are enough: a busy machine takes its time."""
    command = [sys.executable, "-m", "kvtop", "--json", "--refresh", "1", "-n", "90", *argv]
    every: list[dict[str, Any]] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        for line in run.stdout:
            every.append(json.loads(line))
            if enough(every):
                run.send_signal(signal.SIGTERM)
                break
        run.communicate(timeout=30)
    assert enough(every)
    return every


@pytest.mark.skipif(sys.version_info < (3, 13), reason="-X perf_jit needs Python 3.13")
def test_python_c_and_kernel_frames_in_whole_stacks(tmp_path: Path) -> None:
    def sampled(every: list[dict[str, Any]]) -> int:
        counts = [(report["profile"]["stream"] or {}).get("samples", 0) for report in every]
        return int(counts[-1] - counts[0])

    first, *_, last = reports_until(
        lambda every: len(every) > 9 and sampled(every) > 300,
        *("--record", str(tmp_path / "run.kvtop")),
    )
    before = first["profile"]["stream"] or {"truncated": 0}
    after = last["profile"]["stream"]
    samples = sampled([first, last])
    assert after["truncated"] - before["truncated"] <= 0.05 * samples

    spots = last["profile"]["hot_symbols"]
    assert {"managed", "native", "kernel"} <= {spot["kind"] for spot in spots}
    assert sum(spot["samples"] for spot in spots) <= last["profile"]["samples"]
    # Reports hold the topmost functions only, the recording every stack.
    run = Recording.open(tmp_path / "run.kvtop")
    batches = [event for event in run.events() if isinstance(event, SampleBatch)]
    stacks = {sample.stack for batch in batches for sample in batch.samples}
    frames = [run.table.frame(frame) for stack in stacks for frame in run.table.frames(stack)]
    raft = {f.symbol for f in frames if f.kind is FrameKind.MANAGED and "/workload/raft/" in f.file}
    assert len(raft) > 3


def test_every_pane_has_a_real_source() -> None:
    def served(every: list[dict[str, Any]]) -> list[dict[str, Any]]:
        # A busy machine may leave an interval without operations, whose latencies are null.
        return [r["stress"] for r in every if r["stress"] and r["stress"]["operations"]]

    every = reports_until(
        lambda every: (
            len(served(every)) > 3
            and every[-1]["leader"]
            and every[-1]["stress"]["total_operations"] > 100
            # A node that starts after the others syncs its first entries before it commits them.
            and all(node["fdatasync_p99"] and node["commit"] for node in every[-1]["nodes"])
        ),
        *("--rate", "400"),
    )
    last = every[-1]
    assert last["leader"] in {"node0", "node1", "node2"}
    for node in last["nodes"]:
        assert node["state"] == "up"
    assert {usage["label"] for usage in last["usage"]} >= {"node0", "node1", "node2", "client0"}
    stress = last["stress"]
    assert stress["total_operations"] > 100
    assert all(one["p50"] <= one["p99"] <= one["p999"] for one in served(every))
    clock = {c["label"]: c for c in last["counters"] if c["event"] == "task-clock"}
    assert all(clock[node]["value"] > 0 for node in ("node0", "node1", "node2"))
    assert last["overhead"]["cpu_percent"] > 0
