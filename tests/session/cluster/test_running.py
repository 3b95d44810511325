"""Attaching to a real etcd that kvtop has not started."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvtop.analysis.cluster.health import ClusterCondition, assess_cluster
from kvtop.analysis.cluster.node_figures import node_figures
from kvtop.cli.targets import with_services_found
from kvtop.config.settings import UsageError
from kvtop.model.events import NodeState, Role
from kvtop.model.profile.scope import Scope
from kvtop.session import make_session
from kvtop.session.cluster.running import find_cluster
from kvtop.session.live import LiveSession
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.cluster.stores import make_certificates, options_for, running_etcd
from tests.collectors.helpers import KVTOP, processes, read_line, until
from tests.environment import BPF, needs, needs_tool
from tests.factories.session import config
from tests.faults.helpers import started

pytestmark = [pytest.mark.live, needs_tool("etcd")]


def answering(session: LiveSession) -> list[str]:
    return sorted(name for name, node in session.state.cluster.nodes.items() if node.has_answered)


def headline(session: LiveSession) -> str:
    shown = session.diagnosis(Scope(30)).shown
    return shown[0].headline if shown else ""


@pytest.mark.alone
async def test_the_name_stands_for_all_local_members(tmp_path: Path) -> None:
    with running_etcd(tmp_path, are_all_local=True) as etcd:
        async with started(make_session(with_services_found(config("etcd")))) as session:
            await until(lambda: headline(session).startswith("Healthy"))

            pids = {label: target.pid for label, target in session.state.targets.items()}
            assert pids == {f"n{node}": process.pid for node, process in etcd.processes.items()}
            assert session.state.title.startswith("etcd 3.")


async def test_a_member_beside_another_program_is_no_cluster(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd, processes(["sleep", "100"]) as (other,):
        assert await find_cluster(config("-p", f"{etcd.pid},{other.pid}")) is None


async def test_a_program_that_has_started_a_member_is_no_cluster(tmp_path: Path) -> None:
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    urls = (
        f"--listen-client-urls {client} --advertise-client-urls {client} --listen-peer-urls {peer}"
    )
    script = f"setpriv --pdeathsig KILL etcd --data-dir {tmp_path} {urls} 2>&1 & wait"
    with processes(["sh", "-c", script]) as (parent,):
        while b"ready to serve" not in read_line(parent):
            assert parent.poll() is None

        assert await find_cluster(config("-p", str(parent.pid))) is None


async def test_a_given_process_is_profiled_beside_the_members(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd, processes(["sleep", "100"]) as (other,):
        options = config("--cluster", "etcd", "-p", f"{etcd.pid},{other.pid}")
        async with started(make_session(options)) as session:
            pids = {target.pid for target in session.state.targets.values()}

    assert pids == {int(etcd.pid), other.pid}


def test_a_script_that_is_named_after_the_store_is_not_selected_with_it(tmp_path: Path) -> None:
    script = tmp_path / "etcd.py"
    script.write_text("input('ready\\n')")
    with running_etcd(tmp_path) as etcd, processes([sys.executable, str(script)]) as (namesake,):
        read_line(namesake)
        pids = with_services_found(config("etcd")).attach

    assert int(etcd.pid) in pids and namesake.pid not in pids


@pytest.mark.slow
async def test_members_of_two_clusters_are_refused(tmp_path: Path) -> None:
    with running_etcd(tmp_path / "a") as first, running_etcd(tmp_path / "b") as second:
        session = make_session(config("-p", f"{first.pid},{second.pid}"))

        with pytest.raises(UsageError, match="not all members of one cluster"):
            await session.start()
        await session.stop()


@needs_tool("openssl")
@pytest.mark.parametrize("from_variables", [False, True])
async def test_certificates_add_the_remote_members(
    tmp_path: Path, from_variables: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = make_certificates(tmp_path)
    for name, path in (("CACERT", tls.ca), ("CERT", tls.cert), ("KEY", tls.key)):
        monkeypatch.setenv(f"ETCDCTL_{name}", str(path) if from_variables else "")
    options = [] if from_variables else options_for(tls)
    with running_etcd(tmp_path, tls) as etcd:
        async with started(make_session(config("-p", etcd.pid, *options))) as session:
            await until(lambda: answering(session) == ["n0", "n1", "n2"])

            assert list(session.state.targets) == ["n0"]


@pytest.mark.slow
@needs_tool("openssl")
async def test_on_the_plain_port_the_other_members_are_unseen(tmp_path: Path) -> None:
    with running_etcd(tmp_path, make_certificates(tmp_path)) as etcd:
        async with started(make_session(config("-p", etcd.pid))) as session:
            await until(lambda: headline(session).startswith("No problem seen"))

            health = assess_cluster(session.state)
            assert health is not None and (health.total, health.unseen) == (3, 2)
            assert "--cacert" in session.state.health("cluster").reason


async def test_a_member_that_its_peers_have_lost_is_reported(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd:
        async with started(make_session(config("-p", etcd.pid))) as session:
            await until(lambda: len(session.state.cluster.nodes) == 3)

            etcd.processes[2].kill()

            await until(lambda: "n2 is out of contact" in headline(session))


@pytest.mark.slow
async def test_the_only_member_that_is_seen_does_not_speak_for_the_cluster(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd:
        async with started(make_session(config("-p", etcd.pid))) as session:
            await until(lambda: answering(session))

            etcd.processes[0].send_signal(signal.SIGSTOP)

            await until(lambda: headline(session).endswith("n0 paused") and not answering(session))
            health = assess_cluster(session.state)
            assert health is not None and health.condition is ClusterCondition.UNKNOWN


@pytest.mark.slow
async def test_a_restarted_member_is_profiled_again(tmp_path: Path) -> None:
    with running_etcd(tmp_path, are_all_local=True) as etcd:
        async with started(make_session(config("-p", etcd.pid))) as session:
            nodes = session.state.cluster.nodes
            await until(lambda: len(answering(session)) == 3)
            etcd.processes[1].kill()
            await until(lambda: nodes["n1"].state is NodeState.DOWN)

            etcd.start(1)

            pid = etcd.processes[1].pid
            await until(lambda: ("n1", pid) in session.state.all_targets)
            await until(lambda: nodes["n1"].role is not Role.UNKNOWN and nodes["n1"].pid == pid)


@pytest.mark.slow
async def test_test_reads_do_not_count_as_the_clients(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd:
        async with started(make_session(config("-p", etcd.pid))) as session:
            state = session.state
            probes = state.cluster.probes
            await until(lambda: sum(len(probe.test_reads) for probe in probes.get("n0", ())) >= 5)

            assert (state.cluster.nodes["n0"].reads or 0) <= 1
            assert node_figures(state, "n0", state.newest).round_trip


@pytest.mark.slow
@needs(BPF)
async def test_only_the_clients_requests_are_traced(tmp_path: Path) -> None:
    with running_etcd(tmp_path, are_all_local=True) as etcd:
        async with started(make_session(config("-p", etcd.pid))) as session:
            url = f"http://127.0.0.1:{etcd.client_ports[0]}/v3/kv/put"
            client = "import sys, time, urllib.request as u\nwhile True: "
            client += 'u.urlopen(sys.argv[1], b\'{"key":"YQ=="}\').close(); time.sleep(0.05)'
            with processes([sys.executable, "-c", client, url]):
                served = session.state.requests.served.items
                await until(lambda: sum(bool(report.routes) for report in served) >= 4)

            assert {route.name for report in served for route in report.routes} == {
                "POST /v3/kv/put"
            }


@pytest.mark.slow
def test_a_recording_has_the_members_and_their_figures(tmp_path: Path) -> None:
    recording = tmp_path / "etcd.kvtop"
    with running_etcd(tmp_path, are_all_local=True) as etcd:
        options = "-p", etcd.pid, "--once", "--duration", "4", "-o", str(recording)
        subprocess.run([*KVTOP, *options], check=True, capture_output=True)

    report = json.loads(subprocess.check_output([*KVTOP, str(recording), "--json"]))

    assert [member["name"] for member in report["cluster"]] == ["n0", "n1", "n2"]
    assert all(member["round_trip"] and member["test_read"] for member in report["cluster"])


async def test_endpoints_of_two_clusters_are_refused(tmp_path: Path) -> None:
    with running_etcd(tmp_path / "a") as first, running_etcd(tmp_path / "b") as second:
        endpoints = f"{first.endpoint()},{second.endpoint()}"

        with pytest.raises(UsageError, match=f"leave out {second.endpoint()}"):
            await find_cluster(config("--endpoints", endpoints))


@pytest.mark.slow
async def test_tls_to_a_plain_port_gets_the_fix(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd, pytest.raises(UsageError, match="write http://"):
        await find_cluster(config("--endpoints", f"https://{etcd.endpoint()}"))


@pytest.mark.slow
def test_a_report_on_remote_members_alone_succeeds(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd:
        etcd.processes[0].kill()
        options = "--endpoints", etcd.endpoint(1), "--once", "--duration", "2"
        result = subprocess.run([*KVTOP, *options], check=False, capture_output=True, text=True)

    assert (result.returncode, result.stderr) == (0, "")
