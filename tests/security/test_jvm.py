"""kvtop names the methods of a JVM without its help, whoever runs it."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.model.events import ON_CPU
from tests.collectors.helpers import running, until
from tests.environment import needs_perf, tool
from tests.runtimes.samples import RuntimeSamples
from tests.security.attacker import Sandbox
from tests.security.targets import (
    BUSY_C_PROGRAM,
    compile_c,
    container_command,
    function_names,
    profile,
    wait_until_ready,
)

pytestmark = [pytest.mark.live, needs_perf]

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
Process = subprocess.Popen[bytes]
StartJvm = Callable[..., Process]


@pytest.fixture
def start_jvm(sandbox: Sandbox) -> StartJvm:
    """Provide a function that starts a busy JVM as an ordinary user, with extra options."""
    tool("javac").require()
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
        return wait_until_ready(sandbox.start(*command, **popen_options))

    return start


async def sampled_methods(pid: int) -> list[str]:
    """Sample a JVM until one of its threads is seen running, and return that stack's methods."""
    samples = RuntimeSamples()
    async with running(RuntimeDriver(samples.table, [pid]), samples.emit):
        sample, *_ = await until(lambda: samples.of(ON_CPU))
    return samples.functions(sample)


@pytest.mark.slow
async def test_jvm_of_another_user_gets_method_names(start_jvm: StartJvm) -> None:
    assert "Spin.main" in await sampled_methods(start_jvm().pid)


async def test_jvm_in_a_container_gets_method_names(start_jvm: StartJvm) -> None:
    unshare = container_command()
    # The shell keeps the class directory open while /tmp is replaced.
    script = 'cd "$4" && mount -t tmpfs none /tmp && exec "$1" "$2" -cp /proc/self/fd/3 Spin 3<.'
    container = start_jvm(prefix=(*unshare, "sh", "-c", script, "sh"), user=0, group=0)

    (jvm,) = psutil.Process(container.pid).children()

    assert "Spin.main" in await sampled_methods(jvm.pid)


@pytest.mark.slow
def test_readonly_names_methods_without_a_pause(start_jvm: StartJvm, sandbox: Sandbox) -> None:
    log = sandbox.attacker_home / "safepoints.log"
    jvm = start_jvm("-XX:+DisableAttachMechanism", f"-Xlog:safepoint:file={log}")

    report = profile(jvm.pid, "--readonly")

    assert "Spin.main" in function_names(report)
    assert "PrintThreads" not in log.read_text()


@pytest.mark.slow
def test_program_that_is_only_linked_with_libjvm_survives(sandbox: Sandbox) -> None:
    tool("javac").require()
    javac = shutil.which("javac")
    library = Path(javac).resolve().parents[1] / "lib/server"
    flags = f"-L{library}", f"-Wl,--no-as-needed,-rpath,{library}", "-ljvm"
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "linked", *flags)
    target = wait_until_ready(sandbox.start(program))

    profile(target.pid)

    assert target.poll() is None
