"""The confined sampler parses hostile memory, so kvtop does not trust its reports."""

from __future__ import annotations

import os
import socket
from pathlib import Path

from kvtop.collectors.runtimes.driver.collector import RuntimeDriver
from kvtop.collectors.runtimes.driver.map_queue import MapQueue
from kvtop.collectors.runtimes.driver.protocol import Report
from tests.collectors.runtimes.samples import RuntimeSamples

PID = os.getpid()


def handle(report: Report, samples: RuntimeSamples, control: socket.socket | None = None) -> None:
    driver = RuntimeDriver(samples.table, [PID])
    driver._control = control
    driver._handle_report(Report.decode(report.encode()), samples.emit, MapQueue(lambda _: None))


def test_a_path_in_place_of_a_pid_opens_no_file(tmp_path: Path) -> None:
    stat = Path("/proc/self/stat").read_text().replace(f" {os.getppid()} ", f" {PID} ", 1)
    (tmp_path / "stat").write_text(stat)
    (tmp_path / "mem").symlink_to("/etc/passwd")
    report = Report()._replace(open_requests=[(f"..{tmp_path}", "mem")])  # type: ignore[list-item]
    kvtop, sampler = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    with kvtop, sampler:
        handle(report, RuntimeSamples(), kvtop)
        _, descriptors, _, _ = socket.recv_fds(sampler, 4096, 1)

    assert not descriptors


def test_a_caveat_cannot_control_the_terminal() -> None:
    samples, sample = RuntimeSamples(), (0.0, PID, PID, 0.01, "java", True, True, 0, None)

    handle(Report(stacks=[[]], samples=[sample], caveats=[("java", "\x1b[2J")]), samples)

    assert samples.statuses[-1].reason == r"\x1b[2J"
