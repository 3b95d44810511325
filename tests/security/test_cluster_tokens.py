"""A store's token goes only where the user has sent it, and into no output."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvtop.formats.recording.reader import Recording
from tests.collectors.cluster.stores import make_certificates
from tests.collectors.helpers import kvtop, processes, read_line

pytestmark = pytest.mark.live

SECRET = "plainsecretword"
DESCRIPTION = """
programs = ["guarded.py"]
port_options = ["--port"]
token = { variable = "VAULT_TOKEN", header = "X-Vault-Token" }
[pages]
status = "/status"
[figures]
role = "status: role"
name = "status: name"
"""
MEMBER = """
import http.server, json, pathlib, ssl, sys

uses_left = iter(range(1, 1000))

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        token = self.headers["X-Vault-Token"]
        if token:
            pathlib.Path(__file__).with_name("received").touch()
        self.send_response(200 if token and next(uses_left, 0) else 403)
        self.end_headers()
        self.wfile.write(json.dumps({"role": "leader", "name": token}).encode())
    def log_message(self, *arguments):
        pass

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
if sys.argv[3:]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*sys.argv[3:])
    server.socket = context.wrap_socket(server.socket, server_side=True)
print(server.server_port, flush=True)
server.serve_forever()
"""


@pytest.fixture(autouse=True)
def with_token(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("VAULT_TOKEN", SECRET)
    (tmp_path / "my.toml").write_text(DESCRIPTION)
    (tmp_path / "guarded.py").write_text(MEMBER)


@contextmanager
def member(directory: Path, *tls_files: object) -> Iterator[tuple[str, str]]:
    """Yield the PID and the address of a member that takes the token for its name."""
    command = [sys.executable, str(directory / "guarded.py"), "--port", "0", *map(str, tls_files)]
    with processes(command) as (process,):
        yield str(process.pid), f"127.0.0.1:{int(read_line(process))}"


def watch(directory: Path, *options: str) -> str:
    result = kvtop(f"--cluster={directory}/my.toml", "--once", "--duration=2", *options)
    return " ".join((result.stdout + result.stderr).split())


@pytest.mark.slow
def test_an_endpoint_gets_the_token_and_cannot_have_it_recorded(tmp_path: Path) -> None:
    with member(tmp_path) as (_, address):
        output = watch(tmp_path, f"--endpoints={address}", f"--record={tmp_path}/run.kvtop")

    assert (tmp_path / "received").exists()
    assert SECRET not in output + repr(list(Recording.open(tmp_path / "run.kvtop").events()))


@pytest.mark.slow
def test_a_local_process_without_tls_gets_none(tmp_path: Path) -> None:
    with member(tmp_path) as (pid, _):
        output = watch(tmp_path, "-p", pid)

    assert not (tmp_path / "received").exists()
    assert "set VAULT_TOKEN, and give --cluster my.toml with --endpoints" in output


@pytest.mark.slow
@pytest.mark.parametrize("is_verified", [True, False])
def test_a_local_process_with_tls_needs_the_users_ca(tmp_path: Path, is_verified: bool) -> None:
    own = make_certificates(tmp_path / "own")
    trusted = own if is_verified else make_certificates(tmp_path / "other")
    with member(tmp_path, own.cert, own.key) as (pid, _):
        watch(tmp_path, "-p", pid, f"--cacert={trusted.ca}")

    assert (tmp_path / "received").exists() is is_verified


@pytest.mark.slow
def test_a_local_process_with_the_certificate_of_another_host_gets_none(tmp_path: Path) -> None:
    other = make_certificates(tmp_path / "other", "DNS:wiki.example")
    with member(tmp_path, other.cert, other.key) as (pid, _):
        watch(tmp_path, "-p", pid, f"--cacert={other.ca}")

    assert not (tmp_path / "received").exists()


def test_a_process_cannot_choose_a_token_by_its_name(tmp_path: Path) -> None:
    rename = "bash", "-c", 'exec -a vault "$@"', "-"
    with processes([*rename, sys.executable, str(tmp_path / "guarded.py")]) as (process,):
        address = f"127.0.0.1:{int(read_line(process))}"
        kvtop(f"--endpoints={address}", "-p", str(process.pid), "--once", "--duration=2")

    assert not (tmp_path / "received").exists()


def test_an_endpoint_of_an_unknown_store_gets_none(tmp_path: Path) -> None:
    with member(tmp_path) as (_, address):
        kvtop(f"--endpoints={address}", "--once", "--duration=2")

    assert not (tmp_path / "received").exists()


def test_a_token_that_is_no_header_is_refused_without_being_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VAULT_TOKEN", f"{SECRET}\nmore")

    output = watch(tmp_path, "--endpoints=127.0.0.1:1")

    assert "VAULT_TOKEN must have only the token" in output and SECRET not in output


@pytest.mark.slow
def test_the_advice_for_an_expired_token_is_about_the_token(tmp_path: Path) -> None:
    (tmp_path / "guarded.py").write_text(MEMBER.replace("range(1, 1000)", "[1]"))
    with member(tmp_path) as (_, address):
        output = watch(tmp_path, f"--endpoints={address}")

    assert "Try: give kvtop a token" in output and "TLS" not in output
