"""Runs one case under kvtop. `record` starts this module as a process, in new namespaces."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from corpus.case import Case, Program, read_cases
from corpus.workspace import RecordError, Workspace
from kvtop.formats.recording.reader import Recording

MAX_SECONDS_TO_START = 60
MAX_SECONDS_TO_RECORD = 100
MAX_SECONDS_TO_STOP = 5
POLL_SECONDS = 0.1
MAX_SHARE_OF_FAILED_REQUESTS = 0.01
"""The share of failed requests at which a case counts as broken. A few may fail because a server
closes a connection just as it is reused."""


class LiveRun:
    """One run of a case. Its files and kvtop's JSON go to the workspace's ``app`` directory."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.workspace = Workspace(case.group)
        self.log = self.workspace.app / "output.log"
        self.report = self.workspace.app / "report.json"

    def run(self) -> None:
        """Run the case under kvtop. Raises RecordError."""
        self.workspace.copy_programs()
        if self.case.before and not self._succeeds(self.case.before):
            raise RecordError(f"{self.case.before} failed")
        if self.case.demo:
            self._kvtop(self.case.recording, f"--duration {self.case.seconds}")
            return
        clocks = self._run_command() if self.case.command else self._attach()
        if clocks:
            file = self.workspace.app / self.case.clocks.name
            file.write_text(json.dumps(clocks, indent=2, sort_keys=True) + "\n")

    def _run_command(self) -> dict[str, Any]:
        if self.case.baseline:
            self._kvtop(self.case.baseline_recording, f"-- {self.case.baseline}")
        self._kvtop(self.case.recording, f"-- {self.case.command}")
        return self._cpu_percent(before={})

    def _attach(self) -> dict[str, Any]:
        with ExitStack() as stack:
            started = [stack.enter_context(self._running(program)) for program in self.case.start]
            loads = [stack.enter_context(self._running(Program(run))) for run in self.case.load]
            time.sleep(self.case.warm_up_seconds)
            cpu_before, start = self._cpu_seconds(), time.monotonic()
            target = "--all" if self.case.whole_machine else f"--attach {started[-1].pid}"
            self._kvtop(self.case.recording, f"--duration {self.case.seconds} {target}")
            for process in started + loads:
                if process.poll() is not None:
                    raise RecordError(f"{process.args} ended early")
            clocks = self._cpu_percent(cpu_before) | self._latencies(start, time.monotonic())
        own_clocks = self.workspace.app / "clocks.json"
        return clocks | (json.loads(own_clocks.read_text()) if own_clocks.exists() else {})

    def _kvtop(self, recording: Path, target: str) -> None:
        kvtop = self.case.demo or f"{shlex.quote(sys.executable)} -P -m kvtop"
        kvtop += f" --once --json --full {self.case.options}"
        command = f"{kvtop} --record {recording.name} {target} >{self.report.name}"
        with self._running(Program(command)) as process:
            if process.wait(MAX_SECONDS_TO_RECORD):
                raise RecordError(f"kvtop exited with {process.returncode}")

    def _shell(self, command: str) -> subprocess.Popen[bytes]:
        with self.log.open("a") as log:
            return subprocess.Popen(
                command,
                shell=True,
                cwd=self.workspace.app,
                env=self.workspace.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _succeeds(self, command: str) -> bool:
        return self._shell(command).wait(MAX_SECONDS_TO_START) == 0

    @contextmanager
    def _running(self, program: Program) -> Iterator[subprocess.Popen[bytes]]:
        is_ready = program.ready
        if program.port:
            is_ready += f" && ss -Hltun sport = :{program.port} | grep -q ."
        deadline = time.monotonic() + MAX_SECONDS_TO_START
        process = self._shell(f"exec {program.run}")
        try:
            while not self._succeeds(is_ready):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RecordError(f"{program.run} did not start")
                time.sleep(POLL_SECONDS)
            yield process
        finally:
            _stop(process)

    def _cpu_seconds(self) -> dict[str, float]:
        """Return the CPU seconds by function from the program's latest "clocks" line."""
        lines = re.findall(r"^clocks (.*)\n", self.log.read_text(), re.MULTILINE) or [""]
        return {name: float(seconds) for name, seconds in re.findall(r"(\w+)=(\S+)", lines[-1])}

    def _cpu_percent(self, before: dict[str, float]) -> dict[str, Any]:
        if not self.case.times_itself:
            return {}
        spent = {name: now - before.get(name, 0) for name, now in self._cpu_seconds().items()}
        if not spent:
            raise RecordError("the program printed no clocks")
        # Very short functions are timed by the wall clock, which also runs during preemption.
        total = max(spent.pop("total"), sum(spent.values()))
        return {"cpu_percent": {name: round(100 * spent[name] / total, 1) for name in spent}}

    def _latencies(self, start: float, end: float) -> dict[str, Any]:
        """Return what common/load.py measured, if the case uses it.

        That covers the time in which requests were traced, or else ``start`` to ``end``.
        """
        log = self.workspace.app / "requests.jsonl"
        if not log.exists():
            return {}
        # kvtop says nothing about the requests that ended while it was starting.
        recording = Recording.open(self.workspace.app / self.case.recording.name)
        if traced := recording.load_state().requests.served.items:
            start, end = traced[0].time - traced[0].interval, traced[-1].time
        complete_lines = log.read_text().split("\n")[:-1]
        requests = [one for one in map(json.loads, complete_lines) if start <= one["end"] <= end]
        failed = sum(not request["ok"] for request in requests)
        if failed >= MAX_SHARE_OF_FAILED_REQUESTS * len(requests):
            raise RecordError(f"{failed} of {len(requests)} requests failed")
        by_route = defaultdict(list)
        for request in requests:
            by_route[request["route"]].append(1000 * (request["end"] - request["start"]))
        return {"routes": {route: _summarize(ms, end - start) for route, ms in by_route.items()}}


def _summarize(latencies_ms: list[float], seconds: float) -> dict[str, float]:
    ordered = sorted(latencies_ms)
    return {
        "per_second": round(len(ordered) / seconds, 1),
        "p50_ms": round(ordered[len(ordered) // 2], 1),
        "p99_ms": round(ordered[len(ordered) * 99 // 100], 1),
    }


def _stop(process: subprocess.Popen[bytes]) -> None:
    """End a process and its children, but let a database close its files first."""
    with suppress(ProcessLookupError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGTERM)
        process.wait(MAX_SECONDS_TO_STOP)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        LiveRun(read_cases()[sys.argv[1]]).run()
    except (RecordError, subprocess.TimeoutExpired, KeyboardInterrupt) as error:
        sys.exit(str(error))
