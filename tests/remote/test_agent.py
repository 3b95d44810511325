"""The real agent, started through a fake ssh that runs it on this machine."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from kvtop.analysis.cpu_profile import native_profile
from kvtop.config.settings import Config, NoTargetError
from kvtop.config.values import Address
from kvtop.events import Health, LogLine
from kvtop.events.trace import TraceView
from kvtop.linux.procfs import arguments, descendants
from kvtop.remote.session import RemoteSession
from kvtop.session.errors import StartError
from tests.collectors.helpers import SPIN, needs_perf, processes, until
from tests.faults.helpers import started

_SSH = """\
#!/bin/sh
for last; do :; done
echo 'Welcome to this machine.'
exec /usr/bin/env -i HOME={home} TMPDIR={home} PATH={path} /bin/sh -c "$last"
"""


def write_script(path: Path, text: str) -> Path:
    path.write_text(text)
    path.chmod(0o755)
    return path


def fake_ssh(directory: Path, python: str, path: str = "/usr/bin:/bin") -> tuple[str, ...]:
    """Return an ssh command that runs locally, with an empty home and ``python`` as python3."""
    (directory / "home").mkdir()
    (directory / "bin").mkdir()
    write_script(directory / "bin" / "python3", python)
    home, path = str(directory / "home"), f"{directory / 'bin'}:{path}"
    text = _SSH.format(home=shlex.quote(home), path=shlex.quote(path))
    return (str(write_script(directory / "ssh", text)),)


def python_wrapper(name: str) -> str:
    """Return a script that runs a base interpreter, without a virtual environment's packages."""
    executable = shutil.which(name)
    if executable is None:
        pytest.skip(f"there is no {name}")
    code = "import os, sys; print(os.path.realpath(sys.executable))"
    result = subprocess.run([executable, "-c", code], check=False, capture_output=True, text=True)
    if result.returncode:
        pytest.skip(f"{name} does not run")
    return f'#!/bin/sh\nexec {shlex.quote(result.stdout.strip())} "$@"\n'


def session(
    ssh: tuple[str, ...], *pids: int, sudo: bool = False
) -> AbstractAsyncContextManager[RemoteSession]:
    address = Address("there")
    return started(
        RemoteSession(Config(attach=pids, ssh=(address,), ssh_command=ssh, ssh_sudo=sudo))
    )


@pytest.mark.e2e
@needs_perf
@pytest.mark.parametrize("python", [sys.executable, "python3.11"])
async def test_the_agent_needs_only_the_standard_library_and_leaves_no_file(
    tmp_path: Path, python: str
) -> None:
    ssh = fake_ssh(tmp_path, python_wrapper(python))
    with processes(SPIN) as (spin,):
        async with session(ssh, spin.pid) as remote:
            state = remote.state
            (label,) = state.targets
            assert label.endswith(f"({spin.pid})") and state.info.title == f"there: {label}"
            # Start every optional collector, so that each lazily imported module is loaded.
            remote.collectors.follow_waits(True)
            for view in TraceView:
                remote.collectors.follow_tool(view)
                await until(lambda view=view: view in state.collectors)
            await until(
                lambda: (
                    native_profile(state).counts and state.counters.labels and state.processes.usage
                )
            )
            assert state.info.cpus == os.cpu_count()
            assert state.health("off_cpu").health is Health.OK
            agents = [pid for pid in descendants(os.getpid()) if "-ISBc" in arguments(pid)]
            assert agents
            assert not [line for line in state.logs.items if line.level == "error"]
        assert not [pid for pid in agents if arguments(pid)]
    assert list((tmp_path / "home").iterdir()) == []


@pytest.mark.parametrize(
    ("python", "message"),
    [
        ("#!/bin/sh\necho Python 3.9.2\nexit 1\n", "newer on there, where python3 is Python 3.9.2"),
        ("#!/bin/sh\nexit 127\n", "newer on there, where there is no python3"),
    ],
)
async def test_a_missing_or_old_python_is_reported(
    tmp_path: Path, python: str, message: str
) -> None:
    ssh = fake_ssh(tmp_path, python)
    for name in ("python3.11", "python3.12", "python3.13", "python3.14"):
        write_script(tmp_path / "bin" / name, "#!/bin/sh\nexit 1\n")
    with pytest.raises(StartError, match=message):
        async with session(ssh, 1):
            pass


@pytest.mark.e2e
@pytest.mark.parametrize("sudo", [False, True])
async def test_a_missing_process_is_reported_with_its_host(tmp_path: Path, sudo: bool) -> None:
    ssh = fake_ssh(tmp_path, python_wrapper(sys.executable))
    if sudo:
        write_script(tmp_path / "bin" / "sudo", '#!/bin/sh\n[ "$1" = -n ] && shift && exec "$@"\n')
    with processes(["true"]) as (gone,):
        gone.wait()
        with pytest.raises(NoTargetError, match=f"^On there: there is no process {gone.pid};"):
            async with session(ssh, gone.pid, sudo=sudo):
                pass


@pytest.mark.e2e
async def test_missing_perf_is_reported_with_its_host(tmp_path: Path) -> None:
    tools = tmp_path / "tools"
    tools.mkdir()
    for name in ("sh", "true", "stdbuf"):
        (tools / name).symlink_to(shutil.which(name) or "/bin/sh")
    ssh = fake_ssh(tmp_path, python_wrapper(sys.executable), str(tools))
    if any(
        (Path(directory) / "perf").exists()
        for directory in ("/usr/local/bin", "/usr/sbin", "/sbin")
    ):
        pytest.skip("perf is where every administrator has it")
    with processes(SPIN) as (spin,):
        async with session(ssh, spin.pid) as remote:
            await until(lambda: remote.state.health("perf_record").health is Health.UNAVAILABLE)
            reason = remote.state.health("perf_record").reason
    assert reason.startswith("On there: perf is not installed:")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("yes Welcome", "login shell prints too much"),
        (
            "echo 'ssh: Could not resolve hostname there: x' >&2; exit 255",
            "host name there cannot be resolved",
        ),
        ("echo oops >&2; exit 3", "ssh to there ended: oops"),
        ("exit 3", "ssh to there ended: exit status 3"),
        (
            """printf '\\n["hello",{"cpu":"c","cpus":2}]\\n'; echo '{"no": 1}'; cat >/dev/null""",
            "sent invalid data",
        ),
        (
            """printf '\\n["hello",{"cpu":"c","cpus":"x"}]\\n'; cat >/dev/null""",
            "sent invalid data",
        ),
    ],
)
async def test_any_failure_of_ssh_becomes_a_start_error(
    tmp_path: Path, text: str, message: str
) -> None:
    ssh = str(write_script(tmp_path / "ssh", f"#!/bin/sh\n{text}\n"))
    with pytest.raises(StartError, match=message):
        async with session((ssh,), 1):
            pass


async def test_a_missing_ssh_client_names_the_package_to_install(tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"is not installed: install OpenSSH's client"):
        async with session((str(tmp_path / "none"),), 1):
            pass


@pytest.mark.e2e
async def test_the_clock_error_is_logged_and_bounds_the_offset(tmp_path: Path) -> None:
    ssh = fake_ssh(tmp_path, python_wrapper(sys.executable))
    with processes(SPIN) as (spin,):
        async with session(ssh, spin.pid) as remote:
            lines = [line for line in remote.state.logs.items if isinstance(line, LogLine)]
            assert any("timestamps are accurate to" in line.text for line in lines)
            connection = remote.hosts[0].collectors.connection
            assert connection is not None
            # Both sides use the same clock here, so the true offset is 0.
            assert abs(connection.clock.offset) <= connection.clock.error


@pytest.mark.e2e
async def test_python_functions_are_named_on_a_host_with_nothing_installed(tmp_path: Path) -> None:
    ssh = fake_ssh(tmp_path, python_wrapper(sys.executable))
    with processes(SPIN) as (spin,):
        async with session(ssh, spin.pid) as remote:
            stacks = await until(remote.state.runtime_samples.stack_counts)

    table = remote.state.table
    assert "<module>" in {table.frame(table.frames(stack)[-1]).symbol for stack in stacks}
