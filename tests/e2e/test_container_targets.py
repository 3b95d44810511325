"""Containers, as kvtop sees them from the host."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.collectors.helpers import KVTOP
from tests.containers import ContainerHost, container_host, needs_podman
from tests.environment import HOST_PIDS, needs, needs_bpf

pytestmark = [pytest.mark.live, needs_podman]

SERVER = sys.executable, "-u", "-m", "http.server"
GROW = """
import time
cache = []
print("started", flush=True)
while True:
    cache.append(b"x" * 1_000_000)
    time.sleep(0.1)
"""


@pytest.fixture
def host(tmp_path: Path) -> Iterator[ContainerHost]:
    with container_host(tmp_path) as started:
        yield started


def dumped_pids(host: ContainerHost, target: str) -> set[int]:
    result = host.run(*KVTOP, "dump", "--json", target)
    assert result.returncode == 0, result.stderr
    return {int(pid) for pid in re.findall(r'"pid": ?(\d+)', result.stdout)}


def test_containers_are_found_by_their_names(host: ContainerHost) -> None:
    web, api, _ = (host.start(name, "--network=none", *SERVER) for name in ("web", "api", "other"))
    assert dumped_pids(host, "web,api") == {web, api}


def test_a_published_port_leads_to_the_server_behind_it(host: ContainerHost) -> None:
    host.start("other", "--network=podman --publish=8000:8080", *SERVER, "8080")
    host.start("pod", "--network=podman --publish=8080:8000", *SERVER, "9000")
    server = host.start("web", "--network=container:pod", *SERVER, "8000")

    assert dumped_pids(host, ":8080") == {server}


def test_a_published_port_without_a_server_is_an_error(host: ContainerHost) -> None:
    host.start("web", "--network=podman --publish=8080:80", *SERVER, "8000")

    result = host.run(*KVTOP, "dump", ":8080")

    assert result.returncode == 2
    assert "conmon holds :8080, and kvtop cannot tell which server is behind it" in result.stderr


@pytest.mark.slow
def test_a_paused_container_is_said_to_be_paused(host: ContainerHost) -> None:
    host.start("web", "--network=none", sys.executable, "-c", GROW)
    host.podman("pause", "web")

    report = json.loads(host.run(*KVTOP, "--once", "--json", "--duration=3", "web").stdout)

    assert [finding["headline"].partition(" ")[2] for finding in report["findings"]] == [
        "is paused"
    ]


def test_a_dump_does_not_take_a_paused_container_for_a_slow_disk(host: ContainerHost) -> None:
    host.start("web", "--network=none", *SERVER)
    host.podman("pause", "web")

    result = host.run(*KVTOP, "dump", "web")

    assert "is paused: its cgroup is frozen" in result.stderr
    assert "disk" not in result.stdout


@pytest.mark.slow
def test_the_machine_lists_the_container_of_a_service(host: ContainerHost) -> None:
    spin = "sh", "-c", "echo started; while :; do :; done"
    pid = host.start("exporter", "--network=none", *spin)

    report = host.run(*KVTOP, "-a", "--once", "--duration=4").stdout

    assert re.search(rf" {pid} .* exporter$", report, re.MULTILINE)


@pytest.mark.slow
@needs(HOST_PIDS)  # The kernel's log has those.
def test_a_kill_at_the_memory_limit_is_reported_with_what_grew(host: ContainerHost) -> None:
    limit = "--memory=250m --memory-swap=250m"
    host.start("web", f"--network=none {limit}", sys.executable, "-c", GROW)

    report = json.loads(host.run(*KVTOP, "--once", "--json", "--duration=100", "web").stdout)

    first = report["findings"][0]
    assert first["headline"].endswith(
        " was killed at its memory limit of 262 MB, as the list cache grew"
    )
    assert "the list cache gained" in first["text"]


@needs_bpf
def test_the_crash_of_a_last_child_is_seen_in_a_network_namespace(host: ContainerHost) -> None:
    crash = sys.executable, "-c", "import os, time; time.sleep(0.5); os.abort()"

    result = host.run(*KVTOP, "--once", "--", "sh", "-c", '"$@"; exit', "-", *crash)

    assert "crashed with SIGABRT" in result.stderr
