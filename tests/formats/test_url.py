"""Profiles that are fetched from a /debug/pprof/ URL."""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.cli.main import main
from kvtop.formats import url
from kvtop.formats.model import ProfileError
from kvtop.formats.read import open_profile
from tests.factories.perf_data import perf_data
from tests.formats.test_foreign_files import folded
from tests.security.test_hostile_servers import http_server, send_endless_body, trickle_headers

PASSWORD, TOKEN = "hunter,2x", "c0ffee5ecret"
SERVER = f"""\
package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	_ "net/http/pprof"
	"os"
	"time"
)

var sink int

//go:noinline
func renderPage() {{
	for i := 0; i < 20000000; i++ {{
		sink = sink*31 + i
	}}
}}

func main() {{
	listener, _ := net.Listen("tcp", "127.0.0.1:0")
	fmt.Println(listener.Addr())
	go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {{
		if _, password, _ := r.BasicAuth(); password != "{PASSWORD}" {{
			http.Error(w, "no", http.StatusUnauthorized)
			return
		}}
		go func() {{
			for r.URL.Path == "/debug/pprof/profile" && r.Context().Err() == nil {{
				renderPage()
				time.Sleep(time.Millisecond)
			}}
		}}()
		http.DefaultServeMux.ServeHTTP(w, r)
	}}))
	io.Copy(io.Discard, os.Stdin)
}}
"""


@pytest.fixture(scope="module")
def go_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of a Go program's /debug/pprof, with its credentials."""
    if shutil.which("go") is None:
        pytest.skip("needs Go")
    directory = tmp_path_factory.mktemp("go")
    (directory / "main.go").write_text(SERVER)
    subprocess.run(["go", "build", "-o", "shop", "main.go"], cwd=directory, check=True)
    pipe = subprocess.PIPE
    with subprocess.Popen([directory / "shop"], stdin=pipe, stdout=pipe, text=True) as server:
        assert server.stdout is not None
        yield f"http://admin:{PASSWORD}@{server.stdout.readline().strip()}/debug/pprof"


def error_of(address: str) -> str:
    with pytest.raises(ProfileError) as caught:
        open_profile(address)
    return str(caught.value)


@pytest.mark.e2e
def test_a_cpu_profile_is_fetched_from_go(go_server: str) -> None:
    profile = open_profile(f"{go_server}/profile?seconds=2")
    assert any("main.renderPage" in line for line in folded(profile))


@pytest.mark.parametrize(
    "command",
    [
        ["flame", "URL", "-o", "out.svg"],
        ["flame", "URL", "-o", "out.speedscope.json"],
        ["report", "URL"],
        ["report", "URL", "--format", "markdown"],
        ["diff", "URL", "URL", "-o", "out.json"],
        ["diff", "URL,URL&gc=1", "URL", "-o", "out.md"],
    ],
    ids=" ".join,
)
def test_no_output_has_the_credentials(
    command: list[str],
    go_server: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)

    code = main([word.replace("URL", f"{go_server}/goroutine?t={TOKEN}") for word in command])

    [output] = (path for path in tmp_path.iterdir() if path.is_file())
    everything = "".join([output.name, output.read_text(), *capfd.readouterr()])
    assert code == 0
    assert "/debug/pprof/goroutine" in everything
    assert not any(secret in everything for secret in ("hunter", TOKEN))


@pytest.mark.parametrize(
    ("path", "advice"),
    [("/heap?debug=1", "without debug="), ("/", "add profile or heap"), ("/x", "check the path")],
)
def test_a_wrong_endpoint_is_refused_with_the_way_out(
    path: str, advice: str, go_server: str
) -> None:
    assert advice in error_of(go_server + path)


def test_a_wrong_password_is_reported_but_not_shown(go_server: str) -> None:
    message = error_of(f"{go_server.replace(PASSWORD, TOKEN)}/heap")
    assert "check the credentials" in message
    assert TOKEN not in message


@given(st.text("/?#@:[]%& a1", max_size=4), st.text("/?#@:[]%& a1", max_size=4))
def test_a_password_is_hidden_whatever_characters_it_has(before: str, after: str) -> None:
    address = f"https://user:{before}{TOKEN}{after}@host/debug/pprof/heap"
    assert TOKEN not in url.public_url(address) + url.endpoint_name(address)


def test_a_response_that_echoes_the_request_is_not_quoted() -> None:
    with http_server(lambda connection: connection.sendall(f"{TOKEN}\r\n".encode())) as port:
        assert TOKEN not in error_of(f"http://127.0.0.1:{port}/heap?t={quote(TOKEN)} x")


@pytest.mark.parametrize(
    ("path", "seconds"),
    [("profile?seconds=90", 90), ("profile", url.DEFAULT_CPU_PROFILE_SECONDS), ("heap", 0)],
)
def test_the_timeout_includes_the_time_of_the_recording(
    path: str, seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts = []
    monkeypatch.setattr(url, "fetch", lambda _, timeout, *a, **k: timeouts.append(timeout))

    url.download(f"http://127.0.0.1/debug/pprof/{path}")

    assert timeouts == [seconds + url.GRACE_SECONDS]


@pytest.mark.parametrize("seconds", ["0", "-1", "5s", "inf", "999999999"])
def test_an_invalid_number_of_seconds_is_refused(seconds: str) -> None:
    assert "seconds= must be" in error_of(f"http://127.0.0.1:1/profile?seconds={seconds}")


def test_a_server_that_trickles_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(url, "GRACE_SECONDS", 0.2)
    with http_server(trickle_headers) as port:
        assert "in time" in error_of(f"http://127.0.0.1:{port}/heap")


def test_an_endless_response_is_cut_off() -> None:
    with http_server(send_endless_body) as port:
        assert "larger than" in error_of(f"http://127.0.0.1:{port}/heap")


def test_a_server_cannot_make_kvtop_run_perf() -> None:
    def respond(connection: socket.socket) -> None:
        connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + perf_data())

    with http_server(respond) as port:
        assert "only pprof" in error_of(f"http://127.0.0.1:{port}/heap")
