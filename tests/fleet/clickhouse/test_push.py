"""Pushing to two real shards: exactly once, whatever fails, and one error for a bad setup."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer

import pytest

from kvtop.commands.watch.push.pusher import Pusher
from kvtop.commands.watch.push.spool import Spool
from kvtop.fleet.clickhouse.address import parse_destination
from kvtop.fleet.clickhouse.client import PASSWORD_VARIABLE, USER_VARIABLE, Login
from kvtop.fleet.clickhouse.errors import StoreError
from kvtop.fleet.clickhouse.read import open_fleet
from kvtop.fleet.clickhouse.schema import INCIDENTS, create_tables, drop_expired
from tests.environment import needs_tool
from tests.fleet.clickhouse.fake_server import Request, Response, fake_server
from tests.fleet.clickhouse.hosts import (
    SECONDS,
    batches_of,
    busy_host,
    client_for,
    leaf_shares,
    push,
    send,
    serve,
    total_samples,
)
from tests.fleet.clickhouse.servers import (
    PASSWORD,
    TIMEOUT_SECONDS,
    USER,
    Server,
    free_ports,
    running_shards,
    wait_until,
)

pytestmark = pytest.mark.live

DAY = 86_400
PLENTY = 1e9


@contextmanager
def running_pusher(url: str, spool: Spool, lines: list[str]) -> Iterator[Pusher]:
    pusher = Pusher(parse_destination(url), Login.from_environment(), spool, 0.01, lines.append)
    pusher.start()
    try:
        yield pusher
    finally:
        pusher.close(TIMEOUT_SECONDS)


def first_error(url: str, directory: Path) -> str:
    """Start a pusher without any data, and return the one line that it logs."""
    lines = list[str]()
    with running_pusher(url, Spool(directory, PLENTY), lines):
        wait_until(lambda: lines)
    [line] = lines
    return line


@pytest.mark.parametrize("victim", [0, 1], ids=["first server", "other shard"])
def test_a_killed_server_loses_and_doubles_nothing(
    url: str, shards: list[Server], victim: int, tmp_path: Path
) -> None:
    state, spool, lines = busy_host(["parse", "render"]), Spool(tmp_path, PLENTY), list[str]()
    batches = batches_of(state, url)
    send(url, batches[:4])

    with running_pusher(url, spool, lines) as pusher:
        shards[victim].kill()
        for batch in batches[4:]:
            pusher.submit(batch)
        wait_until(lambda: lines)
        shards[victim].start()
        wait_until(lambda: "has resumed; nothing was lost" in lines[-1])

    assert "Data waits in" in lines[0]
    assert total_samples(open_fleet(url).profile()) == len(state.ring)
    assert not list(tmp_path.iterdir())


def test_an_insert_whose_reply_was_lost_counts_once(
    url: str, shards: list[Server], database: str, tmp_path: Path
) -> None:
    state = serve(busy_host(["parse", "render"]), {"GET /": 0.01}, per_second=10)
    spool, lines, inserts = Spool(tmp_path, PLENTY), list[str](), list[str]()
    batches = batches_of(state, url)
    for batch in batches:
        spool.add(batch)
    create_tables(client_for(url))
    for shard in shards:  # A merge would remove the duplicates.
        shard.client.execute("SYSTEM STOP MERGES")

    def lose_first_reply(request: Request) -> Response:
        body = shards[0].client.post(request.body, request.insert)
        if ".profiles " in request.insert:
            inserts.append(request.insert)
            if len(inserts) == 1:
                return None
        return 200, body

    with fake_server(lose_first_reply) as proxy:
        proxy_url = f"clickhouse://{proxy}/{database}?service=shop"
        with running_pusher(proxy_url, spool, lines):
            wait_until(lambda: not len(spool))

    [stored] = shards[0].client.select(f"SELECT count() AS found FROM {database}.profiles")
    assert int(stored["found"]) == 2 * len(batches)
    reader = open_fleet(url)
    assert total_samples(reader.profile()) == len(state.ring)
    assert reader.details().routes[0].count == 10 * SECONDS


def test_the_next_process_delivers_what_could_not_be_sent(url: str, tmp_path: Path) -> None:
    state, lines = busy_host(["parse"]), list[str]()
    nowhere = f"clickhouse://127.0.0.1:{free_ports(1)[0]}?service=shop"
    with running_pusher(nowhere, Spool(tmp_path, PLENTY), lines) as pusher:
        for batch in batches_of(state):
            pusher.submit(batch)
    assert lines[-1].startswith("Not pushed yet: ")

    with running_pusher(url, Spool(tmp_path, PLENTY), lines):
        pass

    assert total_samples(open_fleet(url).profile()) == len(state.ring)


def test_batches_reach_the_disk_while_the_server_hangs(
    url: str, shards: list[Server], database: str, tmp_path: Path
) -> None:
    first, *others = batches_of(busy_host(["parse"]))
    spool, is_hanging, may_respond = Spool(tmp_path, PLENTY), threading.Event(), threading.Event()
    create_tables(client_for(url))

    def hang_on_insert(request: Request) -> Response:
        if request.insert:
            is_hanging.set()
            may_respond.wait(2 * TIMEOUT_SECONDS)
        return 200, shards[0].client.post(request.body, request.insert)

    with fake_server(hang_on_insert) as proxy:
        proxy_url = f"clickhouse://{proxy}/{database}?service=shop"
        with running_pusher(proxy_url, spool, []) as pusher:
            pusher.submit(first)
            wait_until(is_hanging.is_set)
            for batch in others:
                pusher.submit(batch)
            wait_until(lambda: len(spool) == 1 + len(others))
            may_respond.set()


def test_a_damaged_file_does_not_hold_up_the_others(url: str, tmp_path: Path) -> None:
    spool, lines = Spool(tmp_path, PLENTY), list[str]()
    batches = batches_of(busy_host(["parse"]))
    for batch in batches:
        spool.add(batch)
    min(tmp_path.iterdir()).write_bytes(b"garbage")

    with running_pusher(url, spool, lines):
        pass

    assert "is damaged" in lines[0]
    assert open_fleet(url).coverage.batches == len(batches) - 1


def test_a_batch_that_the_server_cannot_parse_does_not_hold_up_the_others(
    url: str, tmp_path: Path
) -> None:
    spool, lines = Spool(tmp_path, PLENTY), list[str]()
    batches = batches_of(busy_host(["parse"]))
    batches[1].profiles[0]["samples"] = "many"
    for batch in batches:
        spool.add(batch)

    with running_pusher(url, spool, lines):
        pass

    assert "refused a batch" in lines[0]
    assert open_fleet(url).coverage.batches == len(batches) - 1


def test_an_insert_that_is_too_large_for_a_proxy_is_split(
    url: str, shards: list[Server], database: str, tmp_path: Path
) -> None:
    state, spool = busy_host(["parse"]), Spool(tmp_path, PLENTY)
    for batch in batches_of(state):
        spool.add(batch)
    create_tables(client_for(url))

    def accept_three_rows(request: Request) -> Response:
        if request.insert and len(request.body.splitlines()) > 3:
            return 413, b"<html>"
        return 200, shards[0].client.post(request.body, request.insert)

    with (
        fake_server(accept_three_rows) as proxy,
        running_pusher(f"clickhouse://{proxy}/{database}?service=shop", spool, []),
    ):
        pass

    assert total_samples(open_fleet(url).profile()) == len(state.ring)


def test_a_pusher_does_not_parse_a_huge_response(tmp_path: Path) -> None:
    with fake_server(lambda request: (200, b"{}" + b" " * (8 << 20))) as server:
        assert "larger than" in first_error(f"clickhouse://{server}?service=shop", tmp_path)


def test_a_stack_is_stored_once_for_all_hosts(
    url: str, shards: list[Server], database: str
) -> None:
    state = busy_host(["parse", "render"])
    shards[0].client.execute("SYSTEM STOP MERGES")
    shards[1].client.execute("SYSTEM STOP MERGES")

    send(url, batches_of(state, f"{url}&host=web1")[:1])
    send(url, batches_of(state, f"{url}&host=web2")[:1])

    assert len(shards[0].client.select(f"SELECT hash FROM {database}.stacks")) == 2


def test_data_is_dropped_after_its_own_retention_time(url: str) -> None:
    push(f"{url}&retention=2d", busy_host(["expired"], 19, age=5 * DAY))
    push(f"{url}&retention=9d", busy_host(["kept longer"], 19, age=5 * DAY))
    push(f"{url}&retention=2d", busy_host(["recent"], 19, age=1.9 * DAY))

    drop_expired(client_for(url))

    assert set(leaf_shares(open_fleet(f"{url}&from=9d").profile())) == {"kept longer", "recent"}


def test_a_wrong_password_is_an_error_that_does_not_show_it(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(USER_VARIABLE, USER)
    monkeypatch.setenv(PASSWORD_VARIABLE, "hunter22")

    error = first_error(url, tmp_path)

    assert "rejected the credentials" in error
    assert "hunter22" not in error


def test_a_user_who_may_not_create_tables_is_told_so(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(USER_VARIABLE, "reader")

    assert "denied access" in first_error(url, tmp_path)


def test_a_foreign_table_is_an_error(
    url: str, shards: list[Server], database: str, tmp_path: Path
) -> None:
    shards[0].client.execute(f"CREATE DATABASE {database}")
    shards[0].client.execute(f"CREATE TABLE {database}.requests (path String) ENGINE = Log")

    assert "lacks the column service String" in first_error(url, tmp_path)


def test_a_table_that_would_merge_the_rows_of_different_hosts_is_an_error(
    shards: list[Server], database: str, tmp_path: Path
) -> None:
    columns = ", ".join(map(" ".join, INCIDENTS.columns.items()))
    shards[0].client.execute(f"CREATE DATABASE {database}")
    shards[0].client.execute(
        f"CREATE TABLE {database}.incidents ({columns}) "
        "ENGINE = ReplacingMergeTree ORDER BY (service, time)"
    )
    url = f"clickhouse://{shards[0].name}/{database}?service=shop"

    assert "would lose rows" in first_error(url, tmp_path)


def test_an_unknown_cluster_is_an_error(url: str, tmp_path: Path) -> None:
    assert "has no cluster flet" in first_error(url.replace("=fleet", "=flet"), tmp_path)


def test_a_shard_that_the_url_omits_is_an_error(
    url: str, shards: list[Server], tmp_path: Path
) -> None:
    assert "list all servers" in first_error(url.replace(f",{shards[1].name}", ""), tmp_path)


def test_the_native_port_is_an_error(shards: list[Server], tmp_path: Path) -> None:
    url = f"clickhouse://127.0.0.1:{shards[0].tcp_port}?service=shop"

    assert "does not respond like ClickHouse over HTTP" in first_error(url, tmp_path)


def test_tls_to_a_plain_port_is_an_error(url: str) -> None:
    """The handshake's random bytes decide whether ClickHouse refuses it or waits for more."""
    with pytest.raises(StoreError, match=r"only for TLS|with TLS on that port"):
        client_for(url.replace("clickhouse:", "clickhouses:")).select("SELECT 1")


@pytest.mark.parametrize(
    ("reply", "advice"),
    [(b"HTTP/1.0 400 Bad Request\r\n\r\n", "only for TLS"), (b"", "with TLS on that port")],
    ids=["refuses", "waits"],
)
def test_a_failed_handshake_is_one_error_about_tls(
    reply: bytes, advice: str, tmp_path: Path
) -> None:
    class Handler(StreamRequestHandler):
        def handle(self) -> None:
            with suppress(ConnectionError):
                self.wfile.write(reply)
                self.rfile.read()

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            url = f"clickhouses://127.0.0.1:{server.server_address[1]}?service=shop"
            assert advice in first_error(url, tmp_path)
        finally:
            server.shutdown()


@pytest.mark.slow
@needs_tool("openssl")
@pytest.mark.usefixtures("cluster")
def test_a_single_server_with_tls_needs_a_trusted_certificate(tmp_path: Path) -> None:
    with running_shards(tmp_path, count=1, with_tls=True) as [server]:
        push(f"clickhouse://{server.name}?service=shop", busy_host(["parse"]))
        url = f"clickhouses://127.0.0.1:{server.tls_port}?service=shop"
        command = [sys.executable, "-m", "kvtop", "flame", url, "--format", "folded"]
        environment = {**os.environ, USER_VARIABLE: USER, PASSWORD_VARIABLE: PASSWORD}
        untrusted = subprocess.run(command, env=environment, capture_output=True, text=True)
        environment["SSL_CERT_FILE"] = str(server.certificate)
        trusted = subprocess.run(command, env=environment, capture_output=True, text=True)

    assert untrusted.returncode == 2
    assert "is not trusted" in untrusted.stderr
    assert ";parse (" in trusted.stdout


@pytest.mark.parametrize("is_first_sent", [True, False], ids=["sent apart", "sent together"])
def test_the_diagnosis_of_an_incident_replaces_its_first_line(
    url: str, tmp_path: Path, is_first_sent: bool
) -> None:
    push(url, busy_host(["parse"], hertz=1))
    spool, unix_time = Spool(tmp_path, PLENTY), time.time() - 60
    pusher = Pusher(parse_destination(url), Login(), spool, 0.01, print)
    first = pusher.add_incident(unix_time, "p99 1 s (not yet diagnosed)")
    wait_until(lambda: len(spool) == 1)
    if is_first_sent:
        pusher.start()
        wait_until(lambda: not len(spool))
    pusher.add_incident(unix_time, "p99 2 s: it waits", first)
    if not is_first_sent:
        wait_until(lambda: len(spool) == 2)
        pusher.start()
    pusher.close(TIMEOUT_SECONDS)

    assert [line.text for line in open_fleet(url).details().incidents] == ["p99 2 s: it waits"]


def test_an_insert_waits_until_an_asynchronous_insert_is_stored() -> None:
    requests = list[Request]()

    def acknowledge(request: Request) -> Response:
        requests.append(request)
        return 200, b""

    with fake_server(acknowledge) as server:
        client_for(f"clickhouse://{server}?service=shop").insert("profiles", [{"batch": 1}])

    assert [request.settings["wait_for_async_insert"] for request in requests] == ["1"]
