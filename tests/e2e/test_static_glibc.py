"""Programs that contain glibc. With ``-static``, their unwind tables have no index."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvtop.symbols.machine_code import IS_X86
from tests.collectors.helpers import compiled, kvtop, processes, read_line
from tests.environment import needs_perf

pytestmark = [pytest.mark.live, pytest.mark.skipif(not IS_X86, reason="needs x86-64"), needs_perf]
KVTOP_WITHOUT_ITS_UNWINDER = """
import runpy
from kvtop.collectors.perf.rewriter import sample_unwinder
sample_unwinder.IS_X86 = False
runpy.run_module("kvtop", run_name="__main__")
"""


def server(directory: Path, linking: str = "-static") -> str:
    flags = "-O2", "-g", "-fomit-frame-pointer", "-pthread", linking
    return str(compiled(directory, "static_server.cc", *flags))


def report_of(program: str, job: str, *options: str) -> str:
    with processes((program, job)) as (process,):
        assert read_line(process)
        return " ".join(kvtop("--once", "--duration=3", *options, str(process.pid)).stdout.split())


@pytest.mark.slow
def test_cpu_samples_reach_main_and_the_start_of_a_thread(tmp_path: Path) -> None:
    recording, folded = str(tmp_path / "run.kvtop"), tmp_path / "stacks.folded"

    report = report_of(server(tmp_path), "copy", "--record", recording)
    kvtop("flame", recording, "-o", str(folded))

    assert "main;serve;copy_rows" in folded.read_text()
    assert "start_thread;" in folded.read_text()
    assert "incomplete stacks" not in report


@pytest.mark.slow
def test_stacks_that_are_left_to_perf_are_said_to_be_cut(tmp_path: Path) -> None:
    with processes((server(tmp_path), "copy")) as (process,):
        assert read_line(process)
        options = "--once", "--duration=3", "--call-graph=dwarf", str(process.pid)
        command = sys.executable, "-c", KVTOP_WITHOUT_ITS_UNWINDER, *options
        report = " ".join(subprocess.check_output(command, text=True).split())

    assert "has no index of its unwind tables; link it with -Wl,--eh-frame-hdr" in report


@pytest.mark.slow
@pytest.mark.parametrize("linking", ["-static", "-static-pie"])
def test_a_sleep_is_named_after_the_function_of_the_program(tmp_path: Path, linking: str) -> None:
    assert "%. nap (static_server.cc:21) sleeps" in report_of(server(tmp_path, linking), "nap")
