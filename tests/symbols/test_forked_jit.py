"""Code that a forking program compiles at run time has the right name in each process, or none."""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path

import pytest

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.linux.procfs import descendants
from kvtop.symbols.machine_code import IS_X86
from tests.collectors.helpers import (
    CollectedEvents,
    processes,
    read_line,
    running,
    send_line,
    until,
)
from tests.environment import needs_perf
from tests.security.targets import compile_c

pytestmark = [pytest.mark.live, needs_perf]
needs_x86 = pytest.mark.skipif(not IS_X86, reason="compiles x86-64 code")

JIT = r"""
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>
char *next; FILE *map;
void open_map(void) { char path[64]; sprintf(path, "/tmp/perf-%d.map", getpid()); map = fopen(path, "w"); }
char *compile(char *name) {
    memcpy(next, "\x90\xeb\xfd", 3);  /* an endless loop */
    fprintf(map, "%lx 10 %s\n", next, name), fflush(map);
    return (next += 16) - 16;
}
void run(char *code) { puts("running"), fflush(stdout), ((void (*)(void))code)(); }
int in_fork(void) { return !fork() && !prctl(PR_SET_PDEATHSIG, 9); }
int main(void) {
    next = mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    open_map();
    char *early = compile("early");
    puts("ready"), fflush(stdout), getchar();
    SCENARIO
}
"""  # noqa: E501
SAMPLES_PER_PROCESS = 30


def remove_maps_of_forks(parent: int) -> None:
    for pid in descendants(parent):
        Path(f"/tmp/perf-{pid}.map").unlink(missing_ok=True)


async def names_by_process(command: list[str], count: int) -> list[set[str]]:
    """Return the names of generated code in ``count`` busy processes, the oldest first."""
    output, names = CollectedEvents(), defaultdict[int, list[set[str]]](list)

    def has_enough() -> bool:
        names.clear()
        for sample in output.samples:
            frames = output.table.resolved(sample.stack)
            if generated := {f.symbol for f in frames if f.object.endswith(".map") or f.is_script}:
                names[sample.pid].append(generated)
        return sum(len(each) >= SAMPLES_PER_PROCESS for each in names.values()) >= count

    with processes(command) as (parent,):
        read_line(parent)
        record = PerfRecord(output.table, Sampling((parent.pid,), 199, "fp"))
        try:
            async with running(record, output.emit):
                await record.attached.wait()
                send_line(parent, b"")
                await until(has_enough)
        finally:
            remove_maps_of_forks(parent.pid)
    return [
        set().union(*names[pid]) for pid in sorted(names, key=lambda pid: (pid < parent.pid, pid))
    ]


def jit(directory: Path, scenario: str) -> list[str]:
    return [str(compile_c(JIT.replace("SCENARIO", scenario), directory / "jit"))]


@needs_x86
async def test_parent_and_fork_have_their_own_names_for_one_address(tmp_path: Path) -> None:
    scenario = 'if (in_fork()) open_map(), run(compile("of_fork")); run(compile("of_parent"));'

    assert await names_by_process(jit(tmp_path, scenario), 2) == [{"of_parent"}, {"of_fork"}]


@needs_x86
async def test_inherited_code_has_the_parents_name(tmp_path: Path) -> None:
    scenario = 'if (in_fork()) open_map(), run(early); run(compile("late"));'

    assert await names_by_process(jit(tmp_path, scenario), 2) == [{"late"}, {"early"}]


@needs_x86
async def test_a_fork_of_a_fork_has_its_nearest_ancestors_name(tmp_path: Path) -> None:
    scenario = """
        if (!in_fork()) compile("of_parent"), pause();
        open_map();
        char *code = compile("of_fork");
        if (!in_fork()) pause();
        run(code);
    """

    assert await names_by_process(jit(tmp_path, scenario), 1) == [{"of_fork"}]


@needs_x86
async def test_inherited_code_that_the_parent_has_replaced_is_unknown(tmp_path: Path) -> None:
    scenario = """
        if (in_fork()) open_map(), usleep(50000), run(early);
        next = early;
        run(compile("late"));
    """

    assert await names_by_process(jit(tmp_path, scenario), 2) == [{"late"}, {"[unknown]"}]


@needs_x86
async def test_an_address_that_both_name_in_one_map_is_unknown(tmp_path: Path) -> None:
    scenario = """
        if (in_fork()) usleep(50000), run(compile("of_fork"));
        char *code = compile("of_parent");
        usleep(100000), run(code);
    """

    assert await names_by_process(jit(tmp_path, scenario), 2) == [{"[unknown]"}, {"[unknown]"}]


PYTHON_SERVER = """
import ctypes, os
def of_parent():
    while True: pass
def of_fork():
    ctypes.CDLL(None).prctl(1, 9)  # PR_SET_PDEATHSIG
    while True: pass
input("ready\\n")
of_parent() if os.fork() else of_fork()
"""


async def test_pythons_trampolines_have_their_own_names() -> None:
    command = [sys.executable, "-X", "perf", "-c", PYTHON_SERVER]

    parent, fork = await names_by_process(command, 2)

    assert "of_parent" in parent - fork and {"<module>", "of_fork"} <= fork
