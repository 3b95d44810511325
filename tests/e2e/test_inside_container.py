"""kvtop in a container of its own, with the options that docs/install.md gives."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.containers import ContainerHost, container_host, needs_podman

pytestmark = [pytest.mark.live, needs_podman]
REPOSITORY = Path(__file__).parents[2]
PAGE = (REPOSITORY / "docs/install.md").read_text()
AS_PRINTED = re.findall(r"^docker run --rm -it (.*) IMAGE kvtop --attach", PAGE, re.M)
(NARROWER,) = re.findall(r"replace `(--cap-add [^`]*)` with `([^`]*)`", PAGE)
SIDECAR, WITH_HOST = (recipe.replace(*NARROWER) for recipe in AS_PRINTED)
(WITH_CGROUPS,) = re.findall(r"`(--cgroupns [^`]*)`", PAGE)
WITHOUT_CGROUPS = "--security-opt mask=/sys/fs/cgroup"
SERVER = """import http.server, os, urllib.request
class Shop(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        sum(range(5_000_000))
        self.send_response(204); self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 8000), Shop)
print("ready", flush=True)
if os.fork(): server.serve_forever()
server.server_close()
while True: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(URL)
""".replace("URL", '"http://127.0.0.1:8000/report"')
each_recipe = pytest.mark.parametrize("recipe", [SIDECAR, WITH_HOST], ids=["sidecar", "host"])
each_recipe_as_printed = pytest.mark.parametrize("recipe", AS_PRINTED, ids=["sidecar", "host"])


@pytest.fixture
def host(tmp_path: Path) -> Iterator[ContainerHost]:
    with container_host(tmp_path) as started:
        yield started


def start_c(host: ContainerHost, options: str = "") -> int:
    """Start a program that only its own container has."""
    program, source = host.root.parent / "app", REPOSITORY / "tests/fixtures/libc_waits.c"
    subprocess.run(["gcc", "-O2", "-g", "-pthread", "-o", program, source], check=True)
    options += f" --network none --volume {program}:/app"
    return host.start("web", options, "sh", "-c", "echo ready; exec /app clear")


def start_server(host: ContainerHost, options: str = "") -> int:
    (host.root / "shop.py").write_text(SERVER)
    return host.start("web", f"--network none {options}", sys.executable, "/shop.py")


def python_inside(host: ContainerHost, options: str, *arguments: str) -> str:
    run = "podman", "run", "--rm", "--network=none", "--env=LANG=C.UTF-8", *options.split()
    result = host.run(*run, *host.image, sys.executable, *arguments)
    return " ".join((result.stdout + result.stderr).split())


def report_inside(host: ContainerHost, options: str, pid: int) -> str:
    target = "1" if "container:web" in options else str(pid)
    return python_inside(host, options, "-m", "kvtop", "--once", "--duration=5", "--attach", target)


@pytest.mark.slow
@each_recipe
def test_c_has_its_lines_and_whole_stacks(host: ContainerHost, recipe: str) -> None:
    report = report_inside(host, recipe, start_c(host, "--user 1234"))
    assert "clear (libc_waits.c:26)" in report
    assert "truncated" not in report and "cannot be seen" not in report


@pytest.mark.slow
@each_recipe_as_printed
def test_the_recipes_work_with_sys_admin(host: ContainerHost, recipe: str) -> None:
    report = report_inside(host, recipe, start_server(host, "--user 1234"))
    assert "GET /report" in report and "shop.py:4" in report
    assert "--cap-add" not in report


@pytest.mark.slow
@each_recipe
def test_requests_are_measured(host: ContainerHost, recipe: str) -> None:
    report = report_inside(host, recipe, start_server(host))
    assert "GET /report" in report and "shop.py:4" in report
    assert "--cap-add" not in report


@pytest.mark.slow
@each_recipe
@pytest.mark.parametrize("namespace", ["--cgroupns host", "--cgroupns private"])
def test_the_quota_is_the_targets_and_not_that_of_kvtop(
    host: ContainerHost, recipe: str, namespace: str
) -> None:
    pid = start_c(host, f"--cpus 0.1 {namespace}")
    report = report_inside(host, f"{recipe} --cpus 1.5 {namespace}", pid)
    assert "CPU throttled" in report and "0.1 cores" in report


def test_a_sidecar_finds_the_memory_limit(host: ContainerHost) -> None:
    start_c(host, "--memory 200m")
    code = "from kvtop.linux.cgroups import *; print(read_memory_headroom(1) >> 20)"
    assert 100 < int(python_inside(host, SIDECAR, "-c", code)) < 200


@pytest.mark.slow
def test_limits_that_cannot_be_seen_are_said_to_be_so(host: ContainerHost) -> None:
    report = report_inside(host, SIDECAR, start_c(host, f"--cpus 0.1 {WITHOUT_CGROUPS}"))
    assert f"cannot be seen from this container: start it with {WITH_CGROUPS}" in report
    assert "more CPUs" not in report


@pytest.mark.slow
def test_the_hosts_cgroups_show_a_quota_that_the_target_hides(host: ContainerHost) -> None:
    pid = start_c(host, f"--cpus 0.1 {WITHOUT_CGROUPS}")
    assert "CPU throttled" in report_inside(host, f"{SIDECAR} {WITH_CGROUPS}", pid)


@pytest.mark.slow
@pytest.mark.parametrize("is_server", [False, True])
def test_without_privileges_the_options_are_named_once(
    host: ContainerHost, is_server: bool
) -> None:
    pid = start_server(host) if is_server else start_c(host)
    report = report_inside(host, "--pid container:web", pid)
    assert report.count(SIDECAR.removesuffix(" --pid container:web")) == 1


@pytest.mark.slow
def test_a_missing_bpf_capability_is_named_once(host: ContainerHost) -> None:
    report = report_inside(host, SIDECAR.replace("--cap-add BPF", ""), start_server(host))
    assert re.findall(r"--cap-add (\w+)", report) == ["BPF"]


@pytest.mark.slow
def test_a_missing_ptrace_capability_is_named_once(host: ContainerHost) -> None:
    options = SIDECAR.replace("--cap-add SYS_PTRACE", "")
    report = report_inside(host, options, start_c(host, "--user 1234"))
    assert re.findall(r"--cap-add (\w+)", report) == ["SYS_PTRACE"]
    assert "--cgroupns" not in report


@pytest.mark.slow
def test_requests_are_measured_without_the_ptrace_capability(host: ContainerHost) -> None:
    options = SIDECAR.replace("--cap-add SYS_PTRACE", "")
    pid = start_server(host, "--cap-add NET_ADMIN")  # One that kvtop lacks hides its files.
    assert "GET /report" in report_inside(host, options, pid)


@pytest.mark.slow
def test_a_seccomp_filter_is_named_without_the_capabilities(host: ContainerHost) -> None:
    option = "--security-opt seccomp=unconfined"
    report = report_inside(host, SIDECAR.replace(option, ""), start_c(host))
    assert report.count(option) == 1
    assert "--cap-add" not in report


def test_without_a_shared_pid_namespace_the_option_is_named(host: ContainerHost) -> None:
    assert "--pid host" in report_inside(host, WITH_HOST.replace("--pid host", ""), 4211)
