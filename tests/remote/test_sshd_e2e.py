"""--ssh over a real sshd on the loopback interface."""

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
from tests.remote.host import Host, sshd

pytestmark = [pytest.mark.e2e, needs_perf]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    with sshd(tmp_path_factory.mktemp("sshd")) as made:
        yield made


def kvtop(host: Host, *argv: str) -> list[str]:
    return [sys.executable, "-m", "kvtop", *host.options, *argv]


@contextmanager
def running(argv: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """kvtop while it runs; killed and reaped at the end."""
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as run:
        try:
            yield run
        finally:
            run.kill()


def over_there(host: Host) -> list[int]:
    """Every process of the sessions of the sshd: its own, the agent, perf."""
    return [pid for pid in descendants(host.pid) if arguments(pid)]


async def test_symbols_counters_and_source_come_over_it(host: Host, tmp_path: Path) -> None:
    program = compiled(tmp_path, "hot_line.c", "-g")
    config = Config(ssh=(Address.parse(host.address),), ssh_command=host.ssh)
    with processes([str(program), "600"]) as (spin,):
        began = time.monotonic()
        async with started(RemoteSession(replace(config, attach=(spin.pid,)))) as session:
            state = session.state
            await until(
                lambda: sum(session.recent_stacks(60).values()) >= 50 and state.counters.labels
            )
            spots = hotspots(state.table, session.recent_stacks(60))
            hot = next(spot.frame for spot in spots if spot.frame.object == "hot_line")
            # By our clock: nothing from before the start, nothing from the time to come.
            first, last = state.ring.first_time, state.ring.last_time
            assert first is not None and last is not None
            assert began - 0.1 <= first <= last <= time.monotonic() + 0.1
            reading = state.counters.last(f"hot_line({spin.pid})", "task-clock")
            assert reading is not None and reading.value
            listing = await session.collectors.annotate(hot, began, time.monotonic(), None)
            assert listing.samples > 0 and listing.instructions
            assert any(file.name.endswith("hot_line.c") and file.lines for file in listing.files)
            assert state.overhead is not None and state.info.remote == f"{host.user}@127.0.0.1"
    await until(lambda: not over_there(host))


async def test_nodes_of_a_store_there_are_found_with_their_roles(
    host: Host, tmp_path: Path
) -> None:
    own = ExternalStore(
        ("node0", "node1"),
        (host.address, host.address),
        find="^sleep 42118{n}",
        log={"leader": re.compile("leads (?P<term>.)")},
        file=f"{tmp_path}/{{n}}.log",
    )
    (tmp_path / "1.log").write_text("leads 3\n")
    with processes(["sleep", "421180"], ["sleep", "421181"]):
        async with started(RemoteSession(Config(ssh_command=host.ssh), own=own)) as session:
            cluster = session.state.cluster
            await until(
                lambda: cluster.leader == "node1" and cluster.nodes["node0"].role == "follower"
            )


async def test_kill_9_of_kvtop_leaves_nothing_there(host: Host) -> None:
    with processes(SPIN) as (spin,):
        argv = kvtop(host, "--attach", str(spin.pid), "--json")
        with running(argv):
            await until(lambda: any("record" in arguments(pid) for pid in over_there(host)))
        await until(lambda: not over_there(host))


async def test_a_lost_connection_is_said_and_is_a_failure(host: Host) -> None:
    with processes(SPIN) as (spin,):
        argv = kvtop(host, "--attach", str(spin.pid), "--batch")
        with running(argv) as run:
            run.stdout.readline()
            for pid in reversed(over_there(host)):
                # With one of its processes others end by themselves.
                if "".join(arguments(pid)).startswith("sshd"):
                    os.kill(pid, signal.SIGKILL)
            out, err = run.communicate(timeout=60)
    assert run.returncode == 1
    assert b"kvtop: the connection was lost: " in err and b"127.0.0.1" in err
    assert b"No connection since " in out and b"Start kvtop again." in out
    await until(lambda: not over_there(host))


async def test_a_connection_that_breaks_is_made_anew_with_what_was_followed(host: Host) -> None:
    config = Config(ssh=(Address.parse(host.address),), ssh_command=host.ssh)
    with processes(SPIN) as (spin,):
        config = replace(config, attach=(spin.pid,), event="task-clock")
        async with started(RemoteSession(config, reconnect=True)) as session:
            state = session.state
            counters = state.counters
            await until(lambda: state.pipeline and state.pipeline.samples and counters.labels)
            before, counted = state.pipeline, counters.revision
            for pid in descendants(os.getpid()):
                if arguments(pid)[:1] == ["ssh"]:
                    os.kill(pid, signal.SIGKILL)
            await until(lambda: "CONNECTION LOST" in session.banner)
            assert state.sample_rate.last is None and state.ring.last_time is not None
            reason = state.health("perf_record").reason
            assert "is from before" in reason and "next attempt" in reason
            await until(lambda: not session.banner)
            gap, back = (m for m in state.markers.items if "connect" in m.text)
            assert gap.kind is MarkerKind.GAP and "connected again" in back.text
            await until(lambda: (state.ring.last_time or 0) > back.time)
            await until(lambda: counters.revision > counted)
            await until(lambda: state.health("perf_record").health is not Health.UNAVAILABLE)
            # What was chosen goes on, and so do the counts from where they were.
            await until(lambda: (state.pipeline or before).samples > before.samples)
            assert state.ring.events == [sampled_name("task-clock")]
            spin.kill()
            spin.wait()
            for pid in descendants(os.getpid()):
                if arguments(pid)[:1] == ["ssh"]:
                    os.kill(pid, signal.SIGKILL)
            await until(lambda: session.failed)
            assert "has exited meanwhile" in state.health("perf_stat").reason
    await until(lambda: not over_there(host))


def test_a_key_that_is_refused_and_a_host_that_is_not_known(host: Host) -> None:
    for name, sentence in (("authorized", b"does not let you in"), ("known", b"host key")):
        path = host.directory / name
        kept = path.read_bytes()
        path.write_bytes(b"")
        try:
            done = subprocess.run(
                kvtop(host, "--attach", "1", "--once"), capture_output=True, check=False
            )
        finally:
            path.write_bytes(kept)
        assert done.returncode == 1 and sentence in done.stderr, done.stderr
        assert done.stderr.count(b"\n") == 1


def test_the_doctor_looks_at_the_host_and_not_at_our_terminal(host: Host) -> None:
    argv = [sys.executable, "-m", "kvtop", "doctor", *host.options]
    done = subprocess.run([*argv, "--json"], capture_output=True, check=False)
    checks = json.loads(done.stdout)["checks"]
    here = [asdict(check) for check in asyncio.run(all_checks())]
    names = {check["name"] for check in here if check["area"] not in ("terminal", "python")}
    assert {check["name"] for check in checks} == names
    (perf,) = (check for check in checks if check["area"] == "perf" and check["name"] == "perf")
    assert perf in here
    argv[argv.index("--ssh") + 1] = "127.0.0.1:1"
    nowhere = subprocess.run(argv, capture_output=True, check=False)
    assert nowhere.returncode == 1 and not nowhere.stdout
    assert b"127.0.0.1 cannot be reached by ssh: connection refused" in nowhere.stderr
