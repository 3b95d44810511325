"""Test clusters to watch: a real etcd, and a program that imitates a cluster member."""

from __future__ import annotations

import json
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from kvtop.collectors.cluster.certificates import Certificates
from kvtop.collectors.cluster.description import Description, load_description
from kvtop.collectors.cluster.membership import Membership
from kvtop.model.events import Event, NodeStatus
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import processes, read_line

DESCRIPTION = """
programs = ["member.py"]
name_option = "--name"
port_options = ["--port"]
interval = 0.25
[pages]
status = "/status"
[figures]
role = "status: role"
commit = "status: commit"
id = "status: id"
cluster = "status: cluster"
members = "status: members"
"""
_MEMBER = """
import http.server, pathlib, sys

class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        body = pathlib.Path(sys.argv[-1]).read_bytes()
        status = b"400 Bad Request" if self.path == "/missing" else b"200 OK"
        head = b"HTTP/1.1 %b\\r\\nContent-Length: %d\\r\\n\\r\\n" % (status, len(body))
        self.wfile.write(head + body)
    def log_message(self, *arguments):
        pass

server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler)
print(server.server_port, flush=True)
server.serve_forever()
"""


def describe(directory: Path, text: str = DESCRIPTION, start: bool = False) -> Description:
    file = directory / "my.toml"
    file.write_text(text)
    return load_description(file, directory if start else None)


def membership_of(directory: Path, text: str = DESCRIPTION) -> Membership:
    return Membership(describe(directory, text), Certificates())


def newest(events: Sequence[Event]) -> dict[str, NodeStatus]:
    """Return the newest status of each node."""
    return {event.name: event for event in events if isinstance(event, NodeStatus)}


class FakeMember:
    """A context manager that runs a fake cluster member, which serves a JSON status page."""

    def __init__(self, directory: Path, name: str, port: int = 0, **status: object) -> None:
        self._page = directory / f"{name}-{id(self)}.json"
        self._status = {"id": name, "role": "follower", "cluster": directory.name}
        self.say(**status)
        script = directory / "member.py"
        if not script.exists():
            script.write_text(_MEMBER)
        self._command = [sys.executable, str(script), "--port", str(port), "--name", name]
        self._cleanup = ExitStack()

    def say(self, **status: Any) -> None:
        """Change fields of the member's status page."""
        self._status |= status
        new = self._page.with_suffix(".new")
        new.write_text(json.dumps(self._status))
        new.replace(self._page)

    def __enter__(self) -> FakeMember:
        (self.process,) = self._cleanup.enter_context(processes([*self._command, str(self._page)]))
        self.pid, self.port = self.process.pid, int(read_line(self.process))
        return self

    def __exit__(self, *error: object) -> None:
        self._cleanup.close()


def make_certificates(directory: Path, host: str = "IP:127.0.0.1") -> Certificates:
    """Create a CA, and one certificate that is valid both for ``host`` and for clients."""
    directory.mkdir(exist_ok=True)

    def make(name: str, *options: str) -> None:
        new = "openssl req -x509 -nodes -days 1 -newkey ec -pkeyopt ec_paramgen_curve:P-256"
        files = "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt"
        subprocess.run(
            [*new.split(), *files, *options], cwd=directory, check=True, capture_output=True
        )

    make("ca")
    extensions = "-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={host}"
    make("both", "-CA", "ca.crt", "-CAkey", "ca.key", *extensions)
    return Certificates(directory / "ca.crt", directory / "both.crt", directory / "both.key")


def options_for(certificates: Certificates) -> list[str]:
    return [
        f"--cacert={certificates.ca}",
        f"--cert={certificates.cert}",
        f"--key={certificates.key}",
    ]


class Etcd:
    """A real etcd cluster with three members.

    Unless ``are_all_local`` is set, only n0's process is named etcd, so kvtop treats the others as
    remote.
    """

    def __init__(self, directory: Path, tls: Certificates | None, are_all_local: bool) -> None:
        ports = free_ports(9)
        self.client_ports, self._peer_ports, self.metrics_ports = ports[:3], ports[3:6], ports[6:]
        self._directory, self._tls, self._are_all_local = directory, tls, are_all_local
        self.cleanup = ExitStack()
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, node: int) -> None:
        url = f"{'https' if self._tls else 'http'}://127.0.0.1:{self.client_ports[node]}"
        peers = [f"http://127.0.0.1:{port}" for port in self._peer_ports]
        line = f"""--name n{node} --data-dir {self._directory}/n{node}
            --listen-client-urls {url} --advertise-client-urls {url}
            --listen-peer-urls {peers[node]} --initial-advertise-peer-urls {peers[node]}
            --listen-metrics-urls http://127.0.0.1:{self.metrics_ports[node]}
            --initial-cluster {",".join(f"n{n}={peer}" for n, peer in enumerate(peers))}"""
        if tls := self._tls:
            line += f" --client-cert-auth --trusted-ca-file {tls.ca}"
            line += f" --cert-file {tls.cert} --key-file {tls.key}"
        name = "etcd" if self._are_all_local or not node else "remote"
        quiet = subprocess.DEVNULL
        process = subprocess.Popen(
            [name, *line.split()], executable="etcd", stdout=quiet, stderr=quiet
        )
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        self.processes[node] = process

    @property
    def pid(self) -> str:
        """The PID of member n0, as a string."""
        return str(self.processes[0].pid)

    def endpoint(self, node: int = 0) -> str:
        return f"127.0.0.1:{self.client_ports[node]}"

    def metric(self, node: int, name: str) -> float | None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with (
            suppress(OSError),
            opener.open(f"http://127.0.0.1:{self.metrics_ports[node]}/metrics") as page,
        ):
            lines = (line.split() for line in page.read().decode().splitlines())
            return next(float(words[-1]) for words in lines if words[0] == name)
        return None

    def wait_until_settled(self) -> None:
        """Wait until every member has applied all log entries of the cluster's startup."""
        deadline = time.monotonic() + 60
        # Three entries add the members, one is the leader's, three publish, and one sets a version.
        while any(
            (self.metric(n, "etcd_server_proposals_applied_total") or 0) < 8 for n in range(3)
        ):
            assert time.monotonic() < deadline, "etcd did not start"
            time.sleep(0.1)


@contextmanager
def running_etcd(
    directory: Path, tls: Certificates | None = None, are_all_local: bool = False
) -> Iterator[Etcd]:
    etcd = Etcd(directory, tls, are_all_local)
    with etcd.cleanup:
        for node in range(3):
            etcd.start(node)
        etcd.wait_until_settled()
        yield etcd
