"""Tests tailing the log file of a running etcd."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

from kvtop.collectors.cluster.etcd_log import EtcdLogs
from kvtop.events import Role, Target
from tests.workload.etcd.test_traces import json_line


def test_new_entries_in_a_shared_log_are_read_once(tmp_path: Path) -> None:
    program = shutil.copy(shutil.which("sleep") or "", tmp_path / "etcd")
    with (tmp_path / "log").open("w") as log, ExitStack() as members:
        print(json_line("trace[1] old"), file=log, flush=True)
        pids = [os.getpid()]
        for _ in range(2):
            member = members.enter_context(subprocess.Popen([program, "60"], stderr=log))
            members.callback(member.kill)
            pids.append(member.pid)
        targets = [Target(f"node{n}", pid, Role.OTHER) for n, pid in enumerate(pids)]
        logs = EtcdLogs()
        logs.retarget(targets)
        assert not list(logs.read())
        print("other", json_line("trace[2] \x1bput"), json_line()[:20], sep="\n", end="", file=log)
        log.flush()
        (trace,) = logs.read()
        assert trace.label == "node1 or node2"
        assert [request.name for request in trace.timed] == ["\\x1bput"]
        logs.retarget(targets[:2])
        print(json_line()[20:], file=log, flush=True)
        (trace,) = logs.read()
        assert trace.label == "node1"
        assert [request.name for request in trace.timed] == ["range"]
        logs.retarget(())
