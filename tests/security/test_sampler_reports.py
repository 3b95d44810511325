"""The confined sampler parses hostile memory, so kvtop does not trust its reports."""

from __future__ import annotations

import os
import socket
import sys
from functools import partial
from pathlib import Path

import pytest

from kvtop.collectors.runtime_sampler.allowed_pids import FollowedFamily, descends_from
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.collectors.runtime_sampler.launch import SamplerProcesses
from kvtop.collectors.runtime_sampler.protocol import LocationRow, SamplerReport
from kvtop.collectors.runtime_sampler.source_map_queue import MapQueue
from kvtop.linux import gateway
from kvtop.model.events import ON_CPU, Holder
from tests.collectors.helpers import processes, read_line, send_line
from tests.runtimes.samples import RuntimeSamples
from tests.security.attacker import Sandbox

PID = os.getpid()


def handle(
    report: SamplerReport, samples: RuntimeSamples, control: socket.socket | None = None
) -> None:
    driver = RuntimeDriver(samples.table, [PID])
    if control is not None:
        driver._processes = SamplerProcesses()
        driver._processes.control = control
    queue = MapQueue(partial(driver._emit_samples, samples.emit))
    driver._handle_report(SamplerReport.decode(report.encode()), samples.emit, queue)


@pytest.mark.live
def test_a_path_in_place_of_a_pid_opens_no_file(tmp_path: Path) -> None:
    stat = Path("/proc/self/stat").read_text().replace(f" {os.getppid()} ", f" {PID} ", 1)
    (tmp_path / "stat").write_text(stat)
    (tmp_path / "mem").symlink_to("/etc/passwd")
    report = SamplerReport()._replace(open_requests=[(f"..{tmp_path}", "mem")])  # type: ignore[list-item]
    kvtop, sampler = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    with kvtop, sampler:
        handle(report, RuntimeSamples(), kvtop)
        _, descriptors, _, _ = socket.recv_fds(sampler, 4096, 1)

    assert not descriptors


@pytest.mark.live
def test_a_caveat_cannot_control_the_terminal() -> None:
    samples, sample = RuntimeSamples(), (0.0, PID, PID, 0.01, "java", True, True, 0, None)

    handle(SamplerReport(stacks=[[]], samples=[sample], caveats=[("java", "\x1b[2J")]), samples)

    assert samples.statuses[-1].reason == r"\x1b[2J"


def report_about(*pids: int) -> SamplerReport:
    samples = [(0.0, pid, pid, 0.01, "python", True, True, 0, None) for pid in pids]
    return SamplerReport(stacks=[[]], samples=samples)


def family_of(pid: int) -> FollowedFamily:
    family = FollowedFamily()
    family.add([pid])
    return family


def accepts(family: FollowedFamily, pid: int) -> bool:
    return bool(family.own_part(report_about(pid)).samples)


@pytest.mark.live
def test_samples_of_a_process_that_is_not_followed_are_dropped() -> None:
    samples = RuntimeSamples()

    handle(report_about(1, PID), samples)

    assert [sample.pid for sample in samples.of(ON_CPU)] == [PID]


@pytest.mark.live
def test_the_owner_and_the_waiter_of_a_lock_must_be_threads_of_a_followed_process() -> None:
    samples, rows = RuntimeSamples(), [(1, 1, 1), (PID, 1, PID), (PID, PID, 1), (PID, PID, PID)]

    handle(SamplerReport(lock_owners=rows), samples)

    assert samples.holders == [Holder(PID, PID, PID)]


@pytest.mark.live
def test_no_source_map_is_looked_for_in_a_process_that_is_not_followed() -> None:
    report = SamplerReport(locations=[LocationRow("node", 1, "f", "/root/a.js", 1, 5)])

    (location,) = family_of(PID).own_part(report).locations

    assert (location.pid, location.column) == (0, 0)


@pytest.mark.live
@pytest.mark.parametrize("has_exited", [False, True])
def test_a_new_process_of_another_user_is_refused(has_exited: bool, sandbox: Sandbox) -> None:
    with processes(["cat"]) as (target,):
        family, stranger = family_of(target.pid), sandbox.start("cat")
        gateway.remember(stranger.pid)
        if has_exited:
            stranger.kill()
            stranger.wait()

        assert not accepts(family, stranger.pid)


@pytest.mark.live
def test_a_child_that_has_exited_is_accepted() -> None:
    with processes(["sh", "-c", "sh -c 'echo $$'; echo; read line"]) as (shell,):
        child = int(read_line(shell))
        read_line(shell)

        assert accepts(family_of(shell.pid), child)


@pytest.mark.live
def test_a_child_that_has_lost_its_parent_is_accepted() -> None:
    code = "import os; input(); child = os.fork(); print(child) if child else input()"
    with processes([sys.executable, "-c", code]) as (parent,):
        family = family_of(parent.pid)
        send_line(parent, b"go")
        orphan = int(read_line(parent))
        parent.wait()

        assert accepts(family, orphan)


@pytest.mark.live
def test_kvtop_is_no_descendant_of_the_shell_that_started_it() -> None:
    assert not descends_from(PID, [os.getppid()])


@pytest.mark.parametrize(
    "report",
    [
        SamplerReport()._replace(
            samples=[(0.0, PID, "../../../tmp", 0.01, "java", True, True, 0, None)]
        ),  # type: ignore[list-item]
        SamplerReport(locations=[LocationRow("java", 0, "f", "F.java", "\x1b[2J", 0)]),  # type: ignore[arg-type]
    ],
    ids=["thread", "line"],
)
def test_text_in_place_of_a_number_is_refused(report: SamplerReport) -> None:
    with pytest.raises(ValueError, match="malformed"):
        SamplerReport.decode(report.encode())
