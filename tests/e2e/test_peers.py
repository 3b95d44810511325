"""Clusters without a description: their clients, their members and their links."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from corpus.case import GROUPS
from tests.collectors.peers.processes import Member, Processes
from tests.e2e.reports import Report, reports_until
from tests.environment import Feature, needs, needs_bpf, needs_tool, succeeds

pytestmark = pytest.mark.live

PROGRAMS = GROUPS / "replicated"
GO_STORE = PROGRAMS / "replicated_log.go"
LAZY_STORE = "lazy=1", "beat=60", "poll=11"
"""Without the poll, all requests would wait equally long, as they do for a fixed delay."""
needs_own_network = needs(
    Feature("permission to create a network namespace", lambda: succeeds("unshare", "-n", "true"))
)


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    with Processes(tmp_path) as started:
        yield started


@pytest.fixture
def in_network(processes: Processes) -> list[str]:
    """The words that run a command in a network namespace of this test."""
    holder = processes.start("none", prefix=["unshare", "-n"])
    prefix = ["nsenter", "-n", "-t", str(holder.pid)]
    subprocess.run([*prefix, "ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
    return prefix


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program = tmp_path_factory.mktemp("store") / "store"
    subprocess.run(["g++", "-g", "-pthread", "-o", program, PROGRAMS / "store.cpp"], check=True)
    return program


@pytest.fixture(scope="module")
def go_store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program = tmp_path_factory.mktemp("go_store") / "store"
    subprocess.run(["go", "build", "-o", program, GO_STORE], check=True)
    return program


def attach(members: Sequence[Member]) -> tuple[str, str]:
    return "-p", ",".join(str(member.pid) for member in members)


def report_that_says(pattern: str, *argv: str) -> Report:
    def says(reports: list[Report]) -> bool:
        return any(re.search(pattern, found["headline"]) for found in reports[-1]["findings"])

    return reports_until(says, *argv)[-1]


def test_connected_processes_get_members_and_links_but_no_leader(processes: Processes) -> None:
    members = processes.cluster()

    *_, report = reports_until(lambda reports: "links" in reports[-1], *attach(members))

    assert [member["role"] for member in report["cluster"]] == ["member"] * 3
    assert report["leader"] is None
    assert len(report["links"]) == 4


@pytest.mark.slow
@needs_bpf
def test_a_member_that_serves_only_its_peers_is_not_idle(processes: Processes) -> None:
    leader, follower, _ = processes.cluster()
    follower.call(leader)

    reports_until(
        lambda reports: "only from peers" in str(reports[-1]["summary"]), *attach([follower])
    )


@needs_bpf
def test_a_caller_that_only_may_be_a_peer_is_counted_and_named(processes: Processes) -> None:
    leader, follower, _ = processes.cluster()

    *_, report = reports_until(
        lambda reports: f"({leader.pid}), which runs the same" in str(reports[-1]["summary"]),
        *attach([follower]),
    )

    assert [route["name"] for route in report["requests"]["routes"]] == [f"port {follower.port}"]


def test_a_process_that_is_no_member_has_no_links(processes: Processes) -> None:
    *members, unselected = processes.cluster()

    *_, report = reports_until(lambda reports: "links" in reports[-1], *attach(members))

    assert len(report["links"]) == 2 and f"({unselected.pid})" not in str(report["links"])


@pytest.mark.slow
def test_a_member_that_stops_reading_hangs(processes: Processes) -> None:
    members = processes.cluster()
    members[2].tell("hang")

    report_that_says(rf"\({members[2].pid}\) hangs; 2 of 3 nodes available", *attach(members))


@pytest.mark.slow
@needs_own_network
def test_a_full_link_is_not_nagles_algorithm(processes: Processes, in_network: list[str]) -> None:
    members = processes.cluster(in_network)
    limit = "tc qdisc add dev lo root tbf rate 300kbit burst 4k latency 20s"
    subprocess.run([*in_network, *limit.split()], check=True)

    report = report_that_says(rf"links of \S+\({members[0].pid}\) are full", *attach(members))

    assert "Nagle" not in str(report["findings"])


@pytest.mark.slow
@needs_own_network
@needs_tool("nft")
@pytest.mark.parametrize(
    ("match", "words"), [("numgen inc mod 8 0", "loses packets"), ("", "delivers nothing")]
)
def test_the_link_that_drops_packets_is_named(
    processes: Processes, in_network: list[str], match: str, words: str
) -> None:
    members = processes.cluster(in_network)
    rules = "add table ip t; add chain ip t c { type filter hook input priority 0; }"
    rules += f"; add rule ip t c tcp dport {members[2].port} {match} drop"
    subprocess.run([*in_network, "nft", rules], check=True)

    report_that_says(rf"link between .*\({members[2].pid}\).* {words}", *attach(members))


def client_command(in_network: Sequence[str]) -> list[str]:
    client = shlex.join([sys.executable, str(PROGRAMS / "client.py"), "8000", "write"])
    return [*in_network, "sh", "-c", f"for _ in $(seq 100); do {client} && break; sleep 0.1; done"]


def start_with_client(
    processes: Processes, in_network: list[str], store: Path, *options: str
) -> tuple[str, str]:
    """Start a store and one client, and return the arguments that attach to the store."""
    pids = []
    for command in [*in_network, str(store), "8000", *options], client_command(in_network):
        process = subprocess.Popen(command, cwd=store.parent, start_new_session=True)
        pids.append(processes.enter_context(process).pid)
        processes.callback(os.killpg, process.pid, signal.SIGKILL)
    return "-p", str(pids[0])


@pytest.mark.slow
@needs_bpf
@needs_own_network
@needs_tool("g++")
def test_only_clients_count_and_they_wait_for_the_heartbeat(
    processes: Processes, in_network: list[str], store: Path
) -> None:
    target = start_with_client(processes, in_network, store, *LAZY_STORE)

    report = report_that_says("waiting for the next heartbeat", *target)

    assert [route["name"] for route in report["requests"]["routes"]] == ["port 8000"]


@pytest.mark.slow
@needs_bpf
@needs_own_network
@needs_tool("go")
@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ("tick=40 nap=50", "apply and reply; committed entries wait for a timer"),
        ("dial=1 slow=80", r"replication to a majority; a peer is .* in main\.persist"),
        ("dial=1", "opens a new connection for each message to its peers"),
        ("dead=1 tick=40", "127.0.0.1:8002 refuses the connections of"),
    ],
)
def test_the_fault_of_a_store_in_go_is_named(
    processes: Processes, in_network: list[str], go_store: Path, options: str, pattern: str
) -> None:
    report_that_says(pattern, *start_with_client(processes, in_network, go_store, *options.split()))


@pytest.mark.slow
@needs_bpf
@needs_own_network
@needs_tool("go")
def test_the_sleep_of_an_applier_in_go_is_listed_beside_its_timer(
    processes: Processes, in_network: list[str], go_store: Path
) -> None:
    def lists_sleep(reports: list[Report]) -> bool:
        timers = (found for found in reports[-1]["findings"] if found["rule"] == "late-apply")
        return any("sleep in main.updateIndex" in found["evidence"] for found in timers)

    reports_until(lists_sleep, *start_with_client(processes, in_network, go_store, "index=80"))


@pytest.mark.slow
@needs_bpf
@needs_own_network
@needs_tool("g++")
def test_a_started_store_has_both_roles_and_latencies(
    in_network: list[str], store: Path, tmp_path: Path
) -> None:
    launcher = shlex.join([*in_network, str(store), "8000", *LAZY_STORE])
    (tmp_path / "start.sh").write_text(f"echo 2 leads\nexec {launcher}\n")
    (tmp_path / "client.sh").write_text(f"exec {shlex.join(client_command(in_network))}\n")
    description = tmp_path / "store.toml"
    description.write_text(
        "nodes = 3\nstart = 'sh start.sh'\nclient = 'sh client.sh'\n"
        "[log]\nleader = '(?P<node>[0-9]) leads'\n"
    )

    report = report_that_says("waiting for the next heartbeat", "--cluster", str(description))

    assert report["leader"] == "node2"
    assert [route["name"] for route in report["requests"]["routes"]] == ["port 8000"]
