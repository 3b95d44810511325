"""kvtop signals only a JVM that expects it, pauses it briefly, and trusts nothing that it says."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from kvtop.collectors.runtimes.hotspot import GarbageCollectionWatch
from kvtop.collectors.runtimes.java import MAX_PAUSE_SHARE, JavaStacks, PauseBudget
from kvtop.collectors.runtimes.jvm_attach import (
    MAX_DUMP_BYTES,
    AttachRefusedError,
    open_attach_socket,
    request_thread_dump,
)
from kvtop.events import WALL_CLOCK, Event, StackSample
from kvtop.profile.stacks import StackTable
from tests.collectors.helpers import collect, needs_perf
from tests.collectors.runtimes.samples import runtime_samples_in
from tests.security.attacker import Sandbox
from tests.security.targets import (
    BUSY_C_PROGRAM,
    compile_c,
    container_command,
    profile,
    wait_until_ready,
)

pytestmark = [pytest.mark.e2e, needs_perf]

SPIN = """
public class Spin {
    static long turn(long value) {
        for (int n = 0; n < 1000; n++) value = value * 31 + n;
        return value;
    }
    public static void main(String[] arguments) {
        System.out.println("ready");
        for (long value = 2; value != 1; ) value = turn(value) | 2;
    }
}
"""
MAP_DUMMY_LIBJVM = """
import mmap, os, signal, socket, time
file = open("libjvm.so", "w+b"); file.truncate(4096); mapping = mmap.mmap(file.fileno(), 0)
socket_path = f"/tmp/.java_pid{os.getpid()}"
"""
Process = subprocess.Popen[bytes]
StartJvm = Callable[..., Process]


def attach_socket(process: Process) -> Path:
    return Path(f"/tmp/.java_pid{process.pid}")


@pytest.fixture
def cleaned_up(sandbox: Sandbox) -> Iterator[list[Process]]:
    """Collect processes whose files in /tmp are removed after the test."""
    started: list[Process] = []
    yield started
    for process in started:
        attach_socket(process).unlink(missing_ok=True)


@pytest.fixture
def start_jvm(sandbox: Sandbox, cleaned_up: list[Process]) -> StartJvm:
    """Provide a function that starts a busy JVM as an ordinary user, with extra options."""
    if shutil.which("javac") is None:
        pytest.skip("needs a JDK")
    (sandbox.directory / "Spin.java").write_text(SPIN)
    subprocess.run(["javac", "Spin.java"], cwd=sandbox.directory, check=True, umask=0o022)

    def start(*options: str, prefix: tuple[str, ...] = (), **popen_options: object) -> Process:
        command = [
            *prefix,
            "java",
            "-XX:+PerfDisableSharedMem",
            *options,
            "-cp",
            sandbox.directory,
            "Spin",
        ]
        cleaned_up.append(wait_until_ready(sandbox.start(*command, **popen_options)))
        return cleaned_up[-1]

    return start


def output_after_kill(process: Process) -> bytes:
    assert process.poll() is None, "the process has died"
    process.kill()
    assert process.stdout is not None
    return process.stdout.read()


async def sampled_methods(pid: int) -> set[str]:
    """Sample a JVM until one of its threads is seen running, and return that stack's methods."""
    table = StackTable()

    def cpu_samples(events: list[Event]) -> list[StackSample]:
        return [sample for sample in runtime_samples_in(events) if sample.event != WALL_CLOCK]

    events = await collect(JavaStacks(table, lambda: (pid,)), lambda seen: bool(cpu_samples(seen)))
    return {table.frame(frame).symbol for frame in table.frames(cpu_samples(events)[0].stack)}


async def test_jvm_of_another_user_gets_method_names(start_jvm: StartJvm) -> None:
    jvm = start_jvm()

    assert "Spin.main" in await sampled_methods(jvm.pid)
    assert f".attach_pid{jvm.pid}" not in os.listdir("/tmp")  # noqa: PTH208
    assert output_after_kill(jvm) == b""


async def test_jvm_in_a_container_gets_method_names(start_jvm: StartJvm) -> None:
    unshare = container_command()
    # The shell keeps the class directory open while /tmp is replaced.
    script = 'cd "$4" && mount -t tmpfs none /tmp && exec "$1" "$2" -cp /proc/self/fd/3 Spin 3<.'
    container = start_jvm(prefix=(*unshare, "sh", "-c", script, "sh"), user=0, group=0)

    (jvm,) = psutil.Process(container.pid).children()

    assert "Spin.main" in await sampled_methods(jvm.pid)


@pytest.mark.parametrize("counters", ["-XX:+UsePerfData", "-XX:-UsePerfData"])
def test_jvm_is_paused_for_one_percent_at_most(
    counters: str, start_jvm: StartJvm, sandbox: Sandbox
) -> None:
    log = sandbox.attacker_home / "safepoints.log"
    jvm = start_jvm(counters, f"-Xlog:safepoint:file={log}")

    profile(jvm.pid, seconds=8)

    pattern = (
        r'^\[([\d.]+)s\].*Safepoint "(?:PrintThreads|FindDeadlocks|PrintJNI)".*Total: (\d+) ns'
    )
    pauses = [(float(at), int(ns) / 1e9) for at, ns in re.findall(pattern, log.read_text(), re.M)]
    paused_seconds = sum(seconds for _, seconds in pauses[:-2])
    assert paused_seconds <= MAX_PAUSE_SHARE * (pauses[-1][0] - pauses[0][0])


def test_slow_dumps_are_requested_less_often() -> None:
    assert PauseBudget().interval_after(0.02) == pytest.approx(2.5)


def test_one_dump_behind_a_garbage_collection_does_not_stop_sampling() -> None:
    budget = PauseBudget()
    for _ in range(5):
        budget.interval_after(0.001)

    assert budget.interval_after(0.5, has_collected=True) == pytest.approx(0.5)


def test_one_slow_dump_counts_in_full_without_a_garbage_collection() -> None:
    budget = PauseBudget()
    for _ in range(5):
        budget.interval_after(0.001)

    assert budget.interval_after(0.1) >= 0.1 / MAX_PAUSE_SHARE


def test_a_garbage_collection_is_detected_once(start_jvm: StartJvm) -> None:
    jvm = start_jvm("-XX:-UsePerfData")
    collections = GarbageCollectionWatch(jvm.pid)

    subprocess.run(["jcmd", str(jvm.pid), "GC.run"], check=True, capture_output=True)

    assert collections.has_collected()
    assert not collections.has_collected()


def test_readonly_leaves_a_jvm_alone_and_says_what_is_missing(start_jvm: StartJvm) -> None:
    jvm = start_jvm()

    report = profile(jvm.pid, "--readonly")

    assert "Java method names are missing: --readonly" in report["collectors"]["java"]["reason"]
    assert not attach_socket(jvm).exists()


def test_jvm_with_reduced_signal_usage_survives(start_jvm: StartJvm) -> None:
    jvm = start_jvm("-Xrs")
    open_attach_socket(jvm.pid)  # Such a JVM opens its socket at the start.
    attach_socket(jvm).unlink()

    with pytest.raises(AttachRefusedError, match="-Xrs"):
        open_attach_socket(jvm.pid)

    assert output_after_kill(jvm) == b""


def test_jvm_that_forbids_attaching_prints_no_thread_dump(start_jvm: StartJvm) -> None:
    jvm = start_jvm("-XX:+DisableAttachMechanism")

    with pytest.raises(AttachRefusedError, match="DisableAttachMechanism"):
        open_attach_socket(jvm.pid)

    assert output_after_kill(jvm) == b""


def test_program_that_is_only_linked_with_libjvm_survives(sandbox: Sandbox) -> None:
    javac = shutil.which("javac")
    if javac is None:
        pytest.skip("needs a JDK")
    library = Path(javac).resolve().parents[1] / "lib/server"
    flags = f"-L{library}", f"-Wl,--no-as-needed,-rpath,{library}", "-ljvm"
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "linked", *flags)
    target = wait_until_ready(sandbox.start(program))

    with pytest.raises(AttachRefusedError, match="has not started a JVM"):
        open_attach_socket(target.pid)
    profile(target.pid)

    assert target.poll() is None


def test_dummy_libjvm_cannot_have_a_file_deleted(sandbox: Sandbox) -> None:
    precious = sandbox.write_secret_file()
    script = f"""{MAP_DUMMY_LIBJVM}
os.symlink({str(precious)!r}, f".attach_pid{{os.getpid()}}")
signal.signal(signal.SIGQUIT, lambda *_: print("signalled"))
print("ready"); time.sleep(60)"""
    target = sandbox.start_python(script)

    profile(target.pid)

    assert precious.exists()
    assert output_after_kill(target) == b""


def test_symlink_cannot_lead_to_a_root_only_socket(
    sandbox: Sandbox, cleaned_up: list[Process]
) -> None:
    with socket.socket(socket.AF_UNIX) as private:
        private.bind(os.fspath(sandbox.root_only / "socket"))
        private.listen()
        private.setblocking(False)
        link = f"os.symlink({private.getsockname()!r}, socket_path)"
        cleaned_up.append(
            sandbox.start_python(f"{MAP_DUMMY_LIBJVM}{link}\nprint(1); time.sleep(60)")
        )

        profile(cleaned_up[0].pid)

        with pytest.raises(BlockingIOError):
            private.accept()


def test_a_dump_has_the_time_of_its_answer(sandbox: Sandbox, cleaned_up: list[Process]) -> None:
    script = f"""{MAP_DUMMY_LIBJVM}
server = socket.socket(socket.AF_UNIX); server.bind(socket_path); server.listen(); print("ready")
connection, _ = server.accept()
connection.recv(100)
connection.send(str(time.monotonic()).encode())"""
    cleaned_up.append(sandbox.start_python(script))

    dump = request_thread_dump(cleaned_up[0].pid)

    assert dump.answered_at >= float(dump.text)


def test_endless_thread_dump_is_cut_off(sandbox: Sandbox, cleaned_up: list[Process]) -> None:
    script = f"""{MAP_DUMMY_LIBJVM}
server = socket.socket(socket.AF_UNIX); server.bind(socket_path); server.listen(); print("ready")
connection, _ = server.accept()
while connection.send(b"x" * 65536): pass"""
    cleaned_up.append(sandbox.start_python(script, stderr=subprocess.DEVNULL))

    dump = request_thread_dump(cleaned_up[0].pid)

    assert MAX_DUMP_BYTES <= len(dump.text) < 2 * MAX_DUMP_BYTES
