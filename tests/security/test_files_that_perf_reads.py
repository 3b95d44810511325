"""perf script reads a file for a target only if the target could read that file itself."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from kvtop.collectors.perf import live_script
from kvtop.collectors.perf.pipe import MmapRecord, as_record
from kvtop.collectors.perf.rewriter.substitute_files import SubstituteFiles
from kvtop.collectors.perf.rewriter.synthetic_records import file_id, make_mmap2
from kvtop.collectors.perf.unfold import write_script_text
from kvtop.linux.output_files import existing_directory
from tests.collectors.helpers import KVTOP, processes, read_line
from tests.collectors.perf.test_record import live
from tests.collectors.perf.test_substitute_files import ATTR
from tests.environment import MOUNTS, needs, needs_perf, needs_tool
from tests.security.attacker import ATTACKER, Sandbox
from tests.security.targets import compile_c, recorded_text

pytestmark = [pytest.mark.live, needs_perf, needs_tool("setpriv"), needs_tool("objcopy")]

PROGRAM = """
#include <time.h>
__attribute__((noinline)) void NAME(void) { for (volatile int i = 0; i < 1000000; i++); }
int main(void) { while (clock() < CLOCKS_PER_SEC * SECONDS) NAME(); }
"""
CRASHING = """
#include <unistd.h>
int *volatile nowhere;
__attribute__((noinline)) void NAME(void) { *nowhere = 1; }
int main(void) { usleep(500000); NAME(); }
"""
BUILD_ID = "12" * 20
AS_ATTACKER = f"setpriv --reuid {ATTACKER} --regid {ATTACKER} --clear-groups"


def build(path: str, name: str, seconds: float = 0.7) -> None:
    flags = f"-DNAME=work_of_{name}", f"-DSECONDS={seconds}", f"-Wl,--build-id=0x{BUILD_ID}"
    compile_c(PROGRAM, Path(path), "-g0", *flags)


@pytest.fixture(autouse=True)
def programs(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide two programs that differ only in a function's name, and a stripped copy."""
    monkeypatch.chdir(sandbox.directory)
    build("root/secret", "secret")
    build("attacker/own", "own")
    subprocess.run(["objcopy", "--strip-all", "attacker/own", "attacker/app"], check=True)
    Path("attacker/app").chmod(0o755)


def add_debug_link(program: str, link: str | Path) -> None:
    Path("link").write_bytes(os.fsencode(link).ljust(256, b"\0"))
    subprocess.run(["objcopy", "--add-section", ".gnu_debuglink=link", program], check=True)


def names_in_run(script: str, wrapper: Sequence[str] = ()) -> set[str]:
    options = "--once", "--record", "root/run.kvtop", "--", "sh", "-c", script
    subprocess.run([*wrapper, *KVTOP, *options], input=b"", capture_output=True, check=True)
    text = recorded_text(Path("root/run.kvtop"))
    assert '"SampleBatch"' in text and "/@kv" not in text
    return {name for name in ("own", "secret") if f"work_of_{name}" in text}


def test_a_debug_link_to_a_private_file_reveals_no_names(sandbox: Sandbox) -> None:
    add_debug_link("attacker/app", sandbox.root_only / "secret")

    assert names_in_run(f"{AS_ATTACKER} attacker/app") == set()


async def unfolded(*command: str, function: str = "") -> str:
    """Return the perf.unfold of a busy program, once it has been sampled in ``function``."""
    with processes([*AS_ATTACKER.split(), *command]) as (program,):
        async with live([program.pid]) as run:
            await run.next_samples(30, lambda sample: function in " ".join(run.symbols(sample)))
            with existing_directory(Path("root")) as directory:
                await write_script_text(run.record.window, 0.0, run.record.substitutes, directory)
    return Path("root/perf.unfold").read_text()  # noqa: ASYNC240


async def test_a_debug_link_reveals_no_names_in_perf_unfold(sandbox: Sandbox) -> None:
    build("root/secret", "secret", seconds=60)
    build("attacker/app", "own", seconds=60)
    subprocess.run(["strip", "attacker/app"], check=True)  # noqa: ASYNC221
    add_debug_link("attacker/app", sandbox.root_only / "secret")

    text = await unfolded("attacker/app")

    assert f"({sandbox.directory}/attacker/app)" in text and "work_of_secret" not in text


@needs_tool("node")
async def test_perf_unfold_has_the_names_in_a_perf_map() -> None:
    script = "function spin() { for (let i = 0; i < 1e6; i++); } for (;;) spin()"
    # Within a second, V8 would inline the function, and the map would name only its caller.
    options = "--perf-basic-prof", "--no-turbo-inlining", "--no-maglev-inlining"
    command = "env", "-C", "attacker", "node", *options, "-e", script

    text = await unfolded(*command, function="spin")

    assert re.search(r"spin .*\(/tmp/perf-\d+\.map\)", text)


def test_a_symlink_in_place_of_a_debug_file_reveals_no_names(sandbox: Sandbox) -> None:
    Path("attacker/.debug").mkdir()
    sandbox.plant("symlink", Path("attacker/.debug/app"), sandbox.root_only / "secret")

    assert names_in_run(f"{AS_ATTACKER} attacker/app") == set()


def test_a_debug_link_to_a_file_that_root_has_mapped_reveals_no_names(sandbox: Sandbox) -> None:
    build("root/secret", "secret", seconds=0)
    add_debug_link("attacker/app", "../root/secret")

    assert names_in_run(f"root/secret; {AS_ATTACKER} attacker/app") == set()


@needs(MOUNTS)
def test_a_debug_link_in_a_container_does_not_lead_to_the_hosts_files(sandbox: Sandbox) -> None:
    Path("public").mkdir(mode=0o755)
    shutil.copy("root/secret", "public")
    add_debug_link("attacker/app", f"/proc/{os.getpid()}/root{sandbox.directory}/public/secret")

    script = "mount -t tmpfs none public; attacker/app"

    assert names_in_run(f"unshare --mount sh -c '{script}'") == set()


def test_a_debug_file_that_only_the_target_may_read_gives_names() -> None:
    add_debug_link("attacker/app", "own")
    Path("attacker").chmod(0o700)

    assert names_in_run(f"{AS_ATTACKER} attacker/app") == {"own"}


@needs(MOUNTS)
@pytest.mark.parametrize("has_broker", [True, False])
async def test_a_containers_debug_file_is_found_by_its_build_id(
    monkeypatch: pytest.MonkeyPatch, has_broker: bool
) -> None:
    """The program runs until its name is seen, because only a living process leads to its files."""
    monkeypatch.setattr(live_script, "can_broker_opens", lambda: has_broker)
    build("attacker/own", "own", seconds=60)
    subprocess.run(["strip", "attacker/own", "-o", "attacker/app"], check=True)  # noqa: ASYNC221
    directory = f"/usr/lib/debug/.build-id/{BUILD_ID[:2]}"
    install = f"install -D attacker/own {directory}/{BUILD_ID[2:]}.debug"
    script = f"mount -t tmpfs none /usr/lib/debug; {install}; echo; exec attacker/app"

    with processes(["unshare", "--mount", "sh", "-c", script]) as (program,):
        read_line(program)
        async with live([program.pid]) as run:
            assert await run.next_samples(10, lambda sample: "work_of_own" in run.symbols(sample))


@pytest.mark.parametrize("has_broker", [True, False])
def test_roots_private_program_gets_its_names_even_if_it_exits_at_once(has_broker: bool) -> None:
    build("root/brief", "own", seconds=0.002)
    wrapper = () if has_broker else WITHOUT_BROKER

    assert names_in_run("for _ in $(seq 200); do root/brief; done", wrapper) == {"own"}


@pytest.fixture
def files() -> Iterator[SubstituteFiles]:
    with closing(SubstituteFiles()) as substitutes:
        yield substitutes


def map_in_exited_process(files: SubstituteFiles, program: Path) -> None:
    with subprocess.Popen(["true"]) as exited:
        file = os.fsencode(program), file_id(program.stat())
    mapped = MmapRecord(exited.pid, exited.pid, 0x1000, 0x1000, 0, *file)
    files.substitute(as_record(make_mmap2(mapped, ATTR, time.monotonic_ns())), ATTR)


def perf_gets(files: SubstituteFiles, program: Path) -> bool:
    descriptor = files.open_for_perf(str(program), str(program))
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is not None


@pytest.mark.parametrize("other", ["root/secret", "attacker/own"])
def test_perf_does_not_get_a_file_that_is_swapped_in_for_a_moment(
    sandbox: Sandbox, files: SubstituteFiles, other: str
) -> None:
    program = sandbox.attacker_home / "app"
    map_in_exited_process(files, program)

    aside = program.rename("attacker/aside")
    sandbox.plant("symlink", program, sandbox.directory / other)
    while_swapped = perf_gets(files, program)
    aside.rename(program)

    assert not while_swapped and perf_gets(files, program)


@pytest.mark.parametrize(("mode", "is_read"), [(0o700, True), (0o711, False)])
def test_a_program_that_some_may_only_execute_is_not_read_for_an_unknown_user(
    sandbox: Sandbox, files: SubstituteFiles, mode: int, is_read: bool
) -> None:
    (program := sandbox.root_only / "secret").chmod(mode)
    map_in_exited_process(files, program)

    assert perf_gets(files, program) == is_read


WITH_ANOTHER_LISTENER = """
import os, socket, sys
from kvtop.linux import open_broker_worker as worker
worker.CALLS = worker.SystemCalls(*worker.CALLS[:2], *6 * [0xFFFF])
ours, theirs = socket.socketpair()
worker.hand_over_opens(0, ours)
theirs.set_inheritable(True)
os.execvp(sys.argv[1], sys.argv[1:])
"""
"""It runs a command under a seccomp filter that has a listener, as LXD does."""


WITHOUT_BROKER = sys.executable, "-c", WITH_ANOTHER_LISTENER


@pytest.mark.parametrize("name", ["app", "app (", "app ([", "app\nx"])
def test_a_debug_link_reveals_no_names_without_a_broker(sandbox: Sandbox, name: str) -> None:
    add_debug_link("attacker/app", sandbox.root_only / "secret")
    Path("attacker/app").rename(f"attacker/{name}")

    assert names_in_run(f"{AS_ATTACKER} 'attacker/{name}'", WITHOUT_BROKER) == set()


def test_a_symlink_reveals_no_names_without_a_broker(sandbox: Sandbox) -> None:
    Path("attacker/.debug").mkdir()
    sandbox.plant("symlink", Path("attacker/.debug/app"), sandbox.root_only / "secret")

    assert names_in_run(f"{AS_ATTACKER} attacker/app", WITHOUT_BROKER) == set()


@needs(MOUNTS)
@pytest.mark.parametrize(("mode", "names"), [("600", set()), ("644", {"secret"})])
def test_a_system_debug_file_gives_names_only_if_the_target_may_read_it(
    mode: str, names: set[str]
) -> None:
    debug_file = f"/usr/lib/debug/.build-id/{BUILD_ID[:2]}/{BUILD_ID[2:]}.debug"
    install = f"umask 022; install -D -m {mode} root/secret {debug_file}"
    script = f'mount -t tmpfs none /usr/lib/debug; {install}; exec "$@"'
    wrapper = "unshare", "--mount", "sh", "-c", script, "sh", *WITHOUT_BROKER

    assert names_in_run(f"{AS_ATTACKER} attacker/app", wrapper) == names


def test_the_targets_own_debug_file_gives_names_without_a_broker() -> None:
    subprocess.run(["objcopy", "--add-gnu-debuglink=attacker/own", "attacker/app"], check=True)

    assert names_in_run(f"{AS_ATTACKER} attacker/app", WITHOUT_BROKER) == {"own"}


def test_a_cpp_function_is_named_as_by_perf_without_a_broker() -> None:
    build("attacker/app", "own")
    rename = "--redefine-sym", "work_of_own=_ZNK4shop4Cart5totalEi"
    subprocess.run(["objcopy", *rename, "attacker/app"], check=True)

    names_in_run(f"{AS_ATTACKER} attacker/app", WITHOUT_BROKER)

    assert '"shop::Cart::total"' in recorded_text(Path("root/run.kvtop"))


def test_the_stack_of_a_crash_reveals_no_names_without_a_broker(sandbox: Sandbox) -> None:
    for path, name in ("root/secret", "secret"), ("attacker/app", "own"):
        compile_c(CRASHING, Path(path), "-g0", f"-DNAME=work_of_{name}", "-Wl,--build-id=none")
    subprocess.run(["strip", "attacker/app"], check=True)
    add_debug_link("attacker/app", sandbox.root_only / "secret")
    command = "--once", "--", *AS_ATTACKER.split(), "attacker/app"

    result = subprocess.run(
        [*WITHOUT_BROKER, *KVTOP, *command], capture_output=True, text=True, check=False
    )

    output = result.stdout + result.stderr
    assert "SIGSEGV" in output and "work_of_secret" not in output


@pytest.mark.parametrize(("link", "names"), [("../root/secret", set()), ("own", {"own"})])
async def test_perf_unfold_has_only_the_targets_names_without_a_broker(
    monkeypatch: pytest.MonkeyPatch, link: str, names: set[str]
) -> None:
    monkeypatch.setattr(live_script, "can_broker_opens", lambda: False)
    build("root/secret", "secret", seconds=60)
    build("attacker/own", "own", seconds=60)
    subprocess.run(["objcopy", "--strip-all", "attacker/own", "attacker/app"], check=True)  # noqa: ASYNC221
    add_debug_link("attacker/app", link)

    text = await unfolded("attacker/app")

    assert "/attacker/app)" in text
    assert set(re.findall(r"work_of_(\w+)", text)) == names


def test_functions_have_names_where_the_kernel_refuses_a_second_listener() -> None:
    command = [*WITHOUT_BROKER, *KVTOP, "--once", "--", "attacker/own"]

    result = subprocess.run(command, capture_output=True, text=True, check=True)

    assert "work_of_own" in result.stdout + result.stderr
