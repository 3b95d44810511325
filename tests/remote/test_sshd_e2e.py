"""``--ssh`` against a real sshd on the loopback interface."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from kvtop.analysis.cpu_profile import native_profile
from kvtop.config.settings import Config
from kvtop.config.values import Address
from kvtop.doctor.environment import all_checks
from kvtop.events import Health, MarkerKind
from kvtop.linux.procfs import arguments, descendants
from kvtop.profile.hotspots import hotspots
from kvtop.remote.session import RemoteSession
from kvtop.workload.external.monitor import ExternalStore
from tests.collectors.helpers import SPIN, compiled, needs_perf, processes, sampled_name, until
from tests.faults.helpers import started
from tests.remote.sshd import SshServer, sshd

pytestmark = [pytest.mark.e2e, needs_perf]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshServer]:
    with sshd(tmp_path_factory.mktemp("sshd")) as server:
        yield server


def kvtop(host: SshServer, *argv: str) -> list[str]:
    return [sys.executable, "-m", "kvtop", *host.options, *argv]


@contextmanager
def running(argv: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command, and kill and reap it afterwards."""
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as run:
        try:
            yield run
        finally:
            run.kill()


def remote_pids(host: SshServer) -> list[int]:
    """Return the live processes of all ssh sessions: sshd's children, the agent and perf."""
    return [pid for pid in descendants(host.pid) if arguments(pid)]


async def test_samples_counters_and_source_arrive_over_ssh(host: SshServer, tmp_path: Path) -> None:
    program = compiled(tmp_path, "hot_line.c", "-g")
    config = Config(ssh=(Address.parse(host.address),), ssh_command=host.ssh)
    with processes([str(program), "600"]) as (spin,):
        began = time.monotonic()
        async with started(RemoteSession(replace(config, attach=(spin.pid,)))) as session:
            state = session.state
            await until(
                lambda: (
                    sum(native_profile(session.state).counts.values()) >= 50
                    and state.counters.labels
                )
            )
            spots = hotspots(state.table, native_profile(session.state).counts)
            hot = next(spot.frame for spot in spots if spot.frame.object == "hot_line")
            # On the local clock, no sample is from before the start or from the future.
            first, last = state.ring.first_time, state.ring.last_time
            assert first is not None and last is not None
            assert began - 0.1 <= first <= last <= time.monotonic() + 0.1
            reading = state.counters.last(f"hot_line({spin.pid})", "task-clock")
            assert reading is not None and reading.value
            listing = await session.collectors.annotate(hot, began, time.monotonic(), None)
            assert listing.samples > 0 and listing.instructions
            assert any(file.name.endswith("hot_line.c") and file.lines for file in listing.files)
            assert state.overhead is not None and state.info.remote == f"{host.user}@127.0.0.1"
    await until(lambda: not remote_pids(host))


@pytest.mark.slow
async def test_remote_nodes_of_an_external_store_are_found_with_their_roles(
    host: SshServer, tmp_path: Path
) -> None:
    store = ExternalStore(
        ("node0", "node1"),
        (host.address, host.address),
        find="^sleep 42118{n}",
        log={"leader": re.compile("leads (?P<term>.)")},
        file=f"{tmp_path}/{{n}}.log",
    )
    (tmp_path / "1.log").write_text("leads 3\n")
    with processes(["sleep", "421180"], ["sleep", "421181"]):
        async with started(RemoteSession(Config(ssh_command=host.ssh), own=store)) as session:
            cluster = session.state.cluster
            await until(
                lambda: cluster.leader == "node1" and cluster.nodes["node0"].role == "follower"
            )


async def test_no_remote_process_survives_a_sigkill_of_kvtop(host: SshServer) -> None:
    with processes(SPIN) as (spin,):
        argv = kvtop(host, "--attach", str(spin.pid), "--json")
        with running(argv):
            await until(lambda: any("record" in arguments(pid) for pid in remote_pids(host)))
        await until(lambda: not remote_pids(host))


async def test_a_lost_connection_is_reported_and_fails_a_batch_run(host: SshServer) -> None:
    with processes(SPIN) as (spin,):
        argv = kvtop(host, "--attach", str(spin.pid), "--batch")
        with running(argv) as run:
            run.stdout.readline()
            for pid in reversed(remote_pids(host)):
                # Killing sshd's session processes must make the agent exit by itself.
                if "".join(arguments(pid)).startswith("sshd"):
                    os.kill(pid, signal.SIGKILL)
            out, err = run.communicate(timeout=60)
    assert run.returncode == 1
    assert b"kvtop: the connection was lost: " in err and b"127.0.0.1" in err
    assert b"No connection since " in out and b"Start kvtop again." in out
    await until(lambda: not remote_pids(host))


@pytest.mark.slow
async def test_a_reconnect_keeps_the_options_and_counts_until_the_target_exits(
    host: SshServer,
) -> None:
    config = Config(ssh=(Address.parse(host.address),), ssh_command=host.ssh)
    with processes(SPIN) as (spin,):
        config = replace(config, attach=(spin.pid,), event="task-clock")
        async with started(RemoteSession(config, reconnect=True)) as session:
            state = session.state
            counters = state.counters
            await until(lambda: state.pipeline and state.pipeline.samples and counters.labels)
            before, revision_before = state.pipeline, counters.revision
            for pid in descendants(os.getpid()):
                if arguments(pid)[:1] == ["ssh"]:
                    os.kill(pid, signal.SIGKILL)
            await until(lambda: "CONNECTION LOST" in session.banner)
            assert re.search(r"CONNECTION LOST \d\d:\d\d:\d\d", session.banner)
            assert state.sample_rate.last is None and state.ring.last_time is not None
            reason = state.health("perf_record").reason
            assert "is stale" in reason and "Retrying in" in reason
            await until(lambda: not session.banner)
            gap, reconnected = (
                marker for marker in state.markers.items if "connect" in marker.text
            )
            assert gap.kind is MarkerKind.GAP and "reconnected" in reconnected.text
            await until(lambda: (state.ring.last_time or 0) > reconnected.time)
            await until(lambda: counters.revision > revision_before)
            await until(lambda: state.health("perf_record").health is not Health.UNAVAILABLE)
            # The chosen event is sampled again, and the counts continue where they were.
            await until(lambda: (state.pipeline or before).samples > before.samples)
            assert state.ring.events == [sampled_name("task-clock")]
            spin.kill()
            spin.wait()
            for pid in descendants(os.getpid()):
                if arguments(pid)[:1] == ["ssh"]:
                    os.kill(pid, signal.SIGKILL)
            await until(lambda: session.failed)
            assert "processes have exited" in state.health("perf_stat").reason
    await until(lambda: not remote_pids(host))


@pytest.mark.parametrize(
    ("emptied_file", "message"), [("authorized", b"refused the login"), ("known", b"host key")]
)
def test_authentication_failures_are_explained_in_one_line(
    host: SshServer, emptied_file: str, message: bytes
) -> None:
    path = host.directory / emptied_file
    original = path.read_bytes()
    path.write_bytes(b"")
    try:
        result = subprocess.run(
            kvtop(host, "--attach", "1", "--once"), capture_output=True, check=False
        )
    finally:
        path.write_bytes(original)

    assert result.returncode == 1
    assert message in result.stderr
    assert result.stderr.count(b"\n") == 1


def test_the_doctor_checks_the_host_but_not_the_local_terminal(host: SshServer) -> None:
    argv = [sys.executable, "-m", "kvtop", "doctor", *host.options]
    result = subprocess.run([*argv, "--json"], capture_output=True, check=False)
    checks = json.loads(result.stdout)["checks"]
    local_checks = [asdict(check) for check in asyncio.run(all_checks())]
    names = {check["name"] for check in local_checks if check["area"] not in ("terminal", "python")}
    assert {check["name"] for check in checks} == names
    (perf,) = (check for check in checks if check["area"] == "perf" and check["name"] == "perf")
    assert perf in local_checks
    argv[argv.index("--ssh") + 1] = "127.0.0.1:1"
    unreachable = subprocess.run(argv, capture_output=True, check=False)
    assert unreachable.returncode == 1 and not unreachable.stdout
    assert b"127.0.0.1 cannot be reached by ssh: connection refused" in unreachable.stderr
