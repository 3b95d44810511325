"""Processes that call exec, lose their main thread, or leave their work to a child."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from io import FileIO
from pathlib import Path

import pytest

from kvtop.linux import gateway
from kvtop.linux.procfs import private_memory, proc_text, read_mappings, read_stat
from kvtop.targets.attach import target_of
from tests.collectors.helpers import compiled, kvtop, processes, send_line, until
from tests.e2e.reports import Report, reports_until
from tests.environment import USER_NAMESPACES, needs, needs_perf

pytestmark = [pytest.mark.live, needs_perf]

WORKS_IN_A_THREAD = """
import threading, time
def mix():
    total = 0
    for number in range(50_000):
        total += number % 7
def turn():
    while True:
        mix()
        time.sleep(0.01)
threading.Thread(target=turn).start()
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled(tmp_path_factory.mktemp("c"), "main_exits.c", "-g", "-pthread")


@pytest.fixture
def pid(program: Path) -> Iterator[int]:
    """Provide a busy process whose main thread exits right after its start."""
    with processes([program, "300"]) as (process,):
        yield process.pid


async def main_thread_exit(pid: int) -> None:
    await until(lambda: "(zombie)" in proc_text(f"{pid}/status"))


def hottest_function(report: Report) -> str | None:
    return next((function["symbol"] for function in report["profile"]["functions"]), None)


async def test_a_process_without_its_main_thread_can_be_inspected(program: Path, pid: int) -> None:
    await main_thread_exit(pid)

    stat = read_stat(pid)
    assert stat is not None
    assert (stat.ended, stat.threads) == (False, 1)
    assert private_memory(pid) > 0
    assert str(program) in {mapping.file for mapping in read_mappings(pid)}
    assert target_of(pid).command == f"{program} ***"
    with FileIO(gateway.open_proc_link(pid, "exe", 0)) as executable:
        assert executable.read(4) == b"\x7fELF"


async def test_a_process_without_its_main_thread_can_be_attached_to(pid: int) -> None:
    await main_thread_exit(pid)

    reports = reports_until(lambda reports: hottest_function(reports[-1]) == "fold_keys", str(pid))

    assert reports[-1]["usage"][0]["status"] != "zombie"


@pytest.mark.slow
def test_a_command_runs_on_after_its_main_thread_has_exited(program: Path) -> None:
    report = json.loads(kvtop("--once", "--json", "--full", "--", program, "2").stdout)

    assert hottest_function(report) == "fold_keys"
    assert report["command"]["user_seconds"] + report["command"]["system_seconds"] > 1.9


def test_the_work_of_a_wrapper_script_is_that_of_its_child(program: Path) -> None:
    result = kvtop("--once", "--json", "--", "sh", "-c", '"$0" 1; exit 3', program)

    report = json.loads(result.stdout)
    assert result.returncode == 3
    assert "fold_keys" in {row["function"] for row in (*report["findings"], report["summary"])}


def test_a_target_has_its_new_name_everywhere_after_exec() -> None:
    with processes(["sh", "-c", "read line; exec sleep 300"]) as (process,):
        label = f"sleep({process.pid})"

        def has_new_name(reports: list[Report]) -> bool:
            if len(reports) == 1:
                send_line(process, b"go")
            last = reports[-1]
            labels = {row["label"] for row in last["usage"]}
            counted = {row["label"] for row in last["counters"]}
            return last["target"] == label and label in labels & counted

        reports = reports_until(has_new_name, str(process.pid))

    assert reports[0]["target"] == f"sh({process.pid})"


@needs(USER_NAMESPACES)
def test_python_functions_are_named_in_another_pid_namespace() -> None:
    unshare = "unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"
    with processes([*unshare, sys.executable, "-c", WORKS_IN_A_THREAD]) as (process,):
        reports_until(lambda reports: hottest_function(reports[-1]) == "mix", str(process.pid))
