"""``--attach``: targets that exit, that are idle, or that belong to another user."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.collectors.helpers import KVTOP, processes, read_line
from tests.e2e.leftovers import Footprint
from tests.e2e.terminal import Terminal
from tests.environment import BPF, OTHER_USER, SYS_ADMIN, needs, needs_perf, tool

pytestmark = pytest.mark.live


CPP = """
#include <chrono>
#include <string>
namespace store {
volatile unsigned long sink;
void hash_keys(unsigned long rounds) {
    for (unsigned long i = 0; i < rounds; i++) sink = sink + i * 2654435761u;
}
__attribute__((noinline)) void serve() {
    hash_keys(100000);
    sink = sink + 1;
}
}
int main(int argc, char **argv) {
    auto end = std::chrono::steady_clock::now() + std::chrono::seconds(std::stoi(argv[1]));
    while (std::chrono::steady_clock::now() < end) store::serve();
}
"""


@pytest.fixture(scope="module")
def cpp_program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    compiler = "g++"
    tool(compiler).require()
    directory = tmp_path_factory.mktemp("cpp")
    source = directory / "store.cpp"
    source.write_text(CPP)
    program = directory / "store"
    # With -O2, hash_keys is inlined into serve, so only the debug info has its name.
    subprocess.run([compiler, "-O2", "-g", "-o", program, source], check=True)
    return program


@needs_perf
def test_the_profile_stays_on_screen_after_the_target_exits(
    cpp_program: Path, tmp_path: Path
) -> None:
    process = subprocess.Popen([cpp_program, "120"])
    with Terminal([*KVTOP, "--attach", str(process.pid)], 120, 40, tmp_path) as terminal:
        terminal.wait_for("hash_keys")
        process.kill()
        process.wait()
        terminal.wait_for(r"\A[^\n]* exited ")
        assert "hash_keys" in terminal.text()
        children = psutil.Process(terminal.shell_pid).children(recursive=True)
        terminal.keys("q")
        assert terminal.wait_exit() == 0
        Footprint(tuple(children)).assert_gone()


@pytest.mark.slow
def test_an_idle_program_shows_no_percentages(tmp_path: Path) -> None:
    code = "import socket; socket.create_server(('127.0.0.1', 0)).accept()"
    # A server is only called idle if its requests can be measured.
    headline = "Idle: no requests yet" if BPF.works else "CPU under 1%"
    with (
        processes([sys.executable, "-c", code]) as (program,),
        Terminal([*KVTOP, "--attach", str(program.pid)], 80, 24, tmp_path) as terminal,
    ):
        terminal.wait_for(headline)

        lines = terminal.text().partition("2 perf top")[2].splitlines()[1:]
        rows_of_perf_top = [line.split("│")[1] for line in lines if line.startswith("│")]
        assert rows_of_perf_top and "100%" not in "".join(rows_of_perf_top)


@needs(OTHER_USER)
@pytest.mark.parametrize(
    ("user", "reason"), [(0, "belongs to user root"), (65534, "changed its user")]
)
@needs(SYS_ADMIN)  # In a container, the advice is not sudo.
def test_another_users_process_is_refused_in_one_line(user: int, reason: str) -> None:
    code = f"import os, time; os.setuid({user}); print(flush=True); time.sleep(30)"
    with processes([sys.executable, "-c", code]) as (victim,):
        assert read_line(victim)
        # Python may be installed where others cannot read it, so import first, then drop root.
        code = (
            "import os, shutil, sys, kvtop.cli.start;"
            "import kvtop.session.program, kvtop.session.collectors.live;"
            "import kvtop.session.cluster.running;"
            "kvtop.collectors.cluster.catalog.shipped_programs();"
            "kvtop.cli.start.import_analysis();"
            "from kvtop.cli.main import main;"
            "os.setgid(65534); os.setuid(65534); sys.exit(main(sys.argv[1:]))"
        )
        result = subprocess.run(
            [sys.executable, "-c", code, "--batch", "--attach", str(victim.pid)],
            capture_output=True,
            text=True,
            timeout=30,
            env=os.environ | {"HOME": "/nonexistent"},
            cwd=Path(__file__).parent.parent.parent,
        )
    assert result.returncode == 2, result.stderr
    assert reason in result.stderr
    assert "sudo" in result.stderr
    assert result.stderr.count("\n") == 1
