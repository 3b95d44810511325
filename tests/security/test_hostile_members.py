"""Tests that cluster members are untrusted, and that other processes cannot pose as members."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from kvtop.collectors.cluster.catalog import path_of, runs_one_of
from kvtop.collectors.cluster.collector import ClusterCollector
from kvtop.collectors.cluster.description import load_description
from kvtop.collectors.cluster.figures import to_name
from kvtop.collectors.cluster.local_ports import accepting_process, open_socket_to
from kvtop.collectors.cluster.logs import log_path
from kvtop.collectors.cluster.member import Member
from kvtop.collectors.cluster.membership import Membership
from kvtop.collectors.cluster.pages import Address
from kvtop.config.settings import UsageError
from kvtop.linux import sock_diag
from kvtop.linux.process_owner import FirstOwners
from kvtop.model.events import CollectorStatus, Event, Health, LogLine, NodeStatus, StressStats
from kvtop.session.cluster.running import find_cluster
from kvtop.targets.lookup import UnclearService, find_services
from kvtop.util import redact
from kvtop.util.async_tasks import cancel
from kvtop.util.http_client import HttpError
from tests.collectors.cluster.stores import DESCRIPTION, FakeMember, describe, membership_of
from tests.collectors.helpers import collect, of_kind, read_line, until
from tests.factories.session import config
from tests.security.attacker import Sandbox
from tests.security.test_watched_clusters import LEADER, posing_as_member, serving
from tests.util.canned_http import CannedServer, sized

pytestmark = pytest.mark.live

LOG = "[log]\nfile = '{n}.log'\nleader = 'password'"
TINY_CHUNKS = (
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\n \r\n" * 19_000 + b"0\r\n\r\n"
)
MANY_METRICS = sized(
    b"etcd_server_is_leader 1\n" + b'grpc_server_handled_total{grpc_code="OK"} 1\n' * 100_000
)


async def watch(membership: Membership, pid: int, wanted: Callable[[Event], bool]) -> list[Event]:
    """Watch a process as the only member, until there is a wanted event."""
    await membership.add_processes([pid])
    return await collect(ClusterCollector(membership), lambda events: any(map(wanted, events)))


def is_health(event: Event) -> bool:
    return isinstance(event, CollectorStatus) and event.collector == "cluster"


def is_costly(event: Event) -> bool:
    return isinstance(event, CollectorStatus) and "too much CPU time" in event.reason


# Logs


async def test_a_log_is_read_with_the_rights_of_its_member(sandbox: Sandbox) -> None:
    sandbox.plant("symlink", sandbox.attacker_home / "0.log", sandbox.write_secret_file())
    member = sandbox.start_python("input('ready\\n')")

    events = await watch(membership_of(sandbox.attacker_home, LOG), member.pid, is_health)

    assert not of_kind(events, LogLine)
    assert "Permission denied" in of_kind(events, CollectorStatus)[-1].reason


async def test_a_reported_name_does_not_choose_the_log(tmp_path: Path) -> None:
    (tmp_path / "audit.log").write_text("password\n")
    text = DESCRIPTION.replace('name_option = "--name"', "") + f"name = 'status: id'\n{LOG}"
    with FakeMember(tmp_path, "audit") as member:
        events = await watch(membership_of(tmp_path, text), member.pid, is_health)

    assert not of_kind(events, LogLine)


def test_a_name_in_a_command_line_does_not_leave_the_directory() -> None:
    assert log_path("{n}/raft.log", Path("/logs"), "node..") == Path("/logs/node../raft.log")


# Who is a member


def test_a_tool_that_only_mentions_the_store_is_no_member() -> None:
    assert not runs_one_of(["store.py"], ["tail", "-f", "/srv/store.py"])


def test_a_strangers_program_does_not_displace_a_script_of_its_name(sandbox: Sandbox) -> None:
    script = sandbox.directory / "namesake.py"
    script.write_text("input('ready\\n')")
    read_line(sandbox.start("/usr/bin/python3", "-u", script, user=0, group=0))
    sandbox.start(shutil.copy("/bin/cat", sandbox.attacker_home / script.name))

    with pytest.raises(UnclearService):
        find_services([script.name], FirstOwners(), clusters=[script.name])


def test_the_member_is_the_process_that_gets_the_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as real:
        port = real.getsockname()[1]
        with (
            socket.create_server(("::", port), family=socket.AF_INET6) as only_ipv6,
            posing_as_member(port, only_ipv6) as decoy,
            posing_as_member(port, real) as member,
        ):
            assert accepting_process({decoy: [], member: []}, "127.0.0.1", port) == member


async def test_members_of_two_users_are_refused(tmp_path: Path, sandbox: Sandbox) -> None:
    description = describe(tmp_path, f"programs = ['two_owners.py']\n{LOG}")
    code = "/usr/bin/python3", "-Iuc", "input('ready\\n')", "two_owners.py"
    own, non_member = sandbox.start(*code, user=0, group=0), sandbox.start(*code)
    read_line(own), read_line(non_member)

    with pytest.raises(UsageError, match=f"several users; use .*-p {own.pid} for root"):
        await find_cluster(config("--cluster", str(description.path)))


def test_our_namespace_does_not_stand_in_for_one_that_is_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only the namespace is missing here, as when a member exits between two looks at /proc."""
    monkeypatch.setattr(sock_diag, "live_task", lambda pid: "gone")
    with socket.create_server(("127.0.0.1", 0)) as ours, pytest.raises(HttpError):
        open_socket_to(os.getpid(), *ours.getsockname())


# What a member says


async def test_alarms_and_log_lines_are_redacted(tmp_path: Path) -> None:
    (tmp_path / "a.log").write_text("elected, with \x1b[36mpassword\x1b[0m=hunter2\n")
    membership = membership_of(tmp_path, f"{DESCRIPTION}alarm = 'status: alarm'\n{LOG}")
    with FakeMember(tmp_path, "a", alarm="no backup to postgres://app:hunter2@db") as member:
        events = await watch(membership, member.pid, lambda event: isinstance(event, NodeStatus))

    assert of_kind(events, LogLine)[0].text == "elected, with password=***"
    assert of_kind(events, NodeStatus)[0].alarm == "no backup to postgres://app:***@db"


@pytest.mark.parametrize("option", ["-encrypt=/pUqJrVyVRj5jsi=", "-encrypt /pUqJrVyVRj5jsi="])
def test_consuls_gossip_key_is_redacted(option: str) -> None:
    assert "pUq" not in str(redact.arguments(f"consul agent {option}".split()))


def test_a_name_cannot_continue_the_advice() -> None:
    assert to_name("n1; then\u3164run curl x|sh") == "n1__then_run_curl_x_sh"


async def test_the_throughput_returns_after_the_commit_index_has_gone_back(tmp_path: Path) -> None:
    membership, commits = membership_of(tmp_path), iter(range(1, 1_000_000))
    with FakeMember(tmp_path, "a", role="leader", commit=5_000_000) as member:
        await membership.add_processes([member.pid])

        def has_throughput(events: list[Event]) -> bool:
            if stats := of_kind(events, StressStats):
                member.say(commit=next(commits))
            return any(second.operations for second in stats)

        await collect(ClusterCollector(membership), has_throughput)


# The budget


@pytest.mark.parametrize("page", [TINY_CHUNKS, MANY_METRICS], ids=["chunks", "metrics"])
async def test_a_member_with_costly_pages_is_read_less_often(page: bytes) -> None:
    async with serving(CannedServer(page)) as port:
        with closing(Member(load_description(path_of("etcd")))) as member:
            member.set_address(Address("127.0.0.1", port))
            async with asyncio.timeout(60):
                while member.can_be_read:
                    await member.read()

    assert member.budget.spent_seconds > 0


async def test_probes_wait_for_the_budget(tmp_path: Path) -> None:
    description = describe(tmp_path, f"ping = '/ping'\n{DESCRIPTION}")
    costly, cheap = CannedServer(LEADER), CannedServer(LEADER)
    async with serving(costly) as costly_port, serving(cheap) as cheap_port:
        tasks = []
        for port, debt in (costly_port, 1000.0), (cheap_port, 0.0):
            with closing(Member(description)) as member:
                member.set_address(Address("127.0.0.1", port))
                await member.read()
            member.budget.charge(debt)
            tasks.append(asyncio.create_task(member.probe(lambda: None)))
        await until(lambda: len(cheap.requests) > 6)
        await cancel(*tasks)

    assert len(costly.requests) == 1  # That was its page.


async def test_a_flood_in_the_log_is_charged_too(tmp_path: Path) -> None:
    (tmp_path / "a.log").write_bytes(b"\n" * (1 << 20))
    with FakeMember(tmp_path, "a") as member:
        events = await watch(membership_of(tmp_path, DESCRIPTION + LOG), member.pid, is_costly)

    assert of_kind(events, CollectorStatus)[-1].health is Health.DEGRADED
