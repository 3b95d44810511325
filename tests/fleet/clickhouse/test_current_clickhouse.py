"""Runs kvtop's SQL on a current ClickHouse, because Debian's is from 2018.

chdb is ClickHouse as a library. It is too large for the ``test`` extra: pip install chdb-core.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvtop.cli.main import main
from kvtop.fleet.clickhouse import queries
from kvtop.fleet.clickhouse.errors import StoreError
from kvtop.fleet.clickhouse.read import RARE_STACKS, open_fleet
from kvtop.fleet.clickhouse.schema import drop_expired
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
from tests.fleet.clickhouse.test_read import (
    DAY,
    HOSTILE,
    MISTAKES,
    MOSTLY_PARSE,
    MOSTLY_RENDER,
    push_two_hosts,
)

pytestmark = pytest.mark.live

CONFIG = """\
<clickhouse><tcp_port>9000</tcp_port><remote_servers><fleet><shard><replica>
<host>localhost</host><port>9000</port>
</replica></shard></fleet></remote_servers></clickhouse>
"""
"""The only shard is the library itself, so nothing listens on that port or connects to it."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    chdb = pytest.importorskip("chdb.session", reason="chdb-core is not installed")
    directory = tmp_path_factory.mktemp("chdb")
    (directory / "config.xml").write_text(CONFIG)
    session = chdb.Session(f"{directory / 'data'}?config-file={directory / 'config.xml'}")

    def respond(request: Request) -> Response:
        request.settings.pop("wait_end_of_query")  # It belongs to the HTTP interface.
        sql = f"{request.insert}\n{request.body.decode()}".removesuffix(" FORMAT JSONEachRow")
        try:
            for name, value in request.settings.items():
                session.query(f"SET {name} = {value}")
            return 200, session.query(sql, "JSONEachRow").bytes()
        except RuntimeError as error:
            return 500, str(error).encode()

    with fake_server(respond) as name:
        yield name
    session.close()


@pytest.fixture(params=["", "&cluster=fleet"], ids=["single", "distributed"])
def url(server: str, database: str, request: pytest.FixtureRequest) -> str:
    return f"clickhouse://{server}/{database}?service=shop{request.param}"


def test_repeated_batches_of_two_hosts_merge_by_time(url: str) -> None:
    batches = [
        *batches_of(serve(busy_host(["parse"], 99), {HOSTILE: 0.01}, 10), f"{url}&host=web1"),
        *batches_of(busy_host([HOSTILE], 19), f"{url}&host=web2"),
    ]
    batches[0].incidents.append({"text": "p99 84 ms"})
    send(url, batches)
    send(url, batches)

    reader = open_fleet(f"{url}&env!=a%27b")

    assert leaf_shares(reader.profile()) == pytest.approx({"parse": 0.5, HOSTILE: 0.5})
    assert total_samples(reader.profile()) == SECONDS * (99 + 19)
    _, [route], [incident], hosts = reader.details()
    assert {usage.host for usage in hosts} == {"web1", "web2"}
    assert (route.name, route.count, incident.host) == (HOSTILE, 10 * SECONDS, "web1")


def test_diff_compares_two_days(url: str) -> None:
    push(url, serve(busy_host(MOSTLY_PARSE, age=1.5 * DAY), {"GET /": 0.01}, 200))
    push(url, serve(busy_host(MOSTLY_RENDER), {"GET /": 0.03}, 200))

    assert main(["diff", f"{url}&from=2d&to=1d", url, "--fail-on", "p99>50%"]) == 1


def test_light_stacks_are_summed(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "MAX_STACKS", 1)
    push(url, busy_host(MOSTLY_PARSE))

    assert leaf_shares(open_fleet(url).profile()) == {"parse": 0.75, RARE_STACKS.symbol: 0.25}


def test_the_ttl_deletes_expired_data(url: str, database: str) -> None:
    push(f"{url}&retention=2d", busy_host(["expired"], age=5 * DAY))
    push(f"{url}&retention=9d", busy_host(["kept"], age=5 * DAY))
    table = "profiles_local" if "cluster=" in url else "profiles"

    drop_expired(client_for(url))
    client_for(url).execute(f"OPTIMIZE TABLE {database}.{table} FINAL")

    assert set(leaf_shares(open_fleet(f"{url}&from=9d").profile())) == {"kept"}


def test_an_unknown_service_lists_the_known_ones(url: str) -> None:
    push(url, busy_host(["parse"]))

    with pytest.raises(StoreError, match="its services include shop"):
        open_fleet(url.replace("=shop", "=mail"))


@pytest.mark.parametrize(("selection", "advice"), MISTAKES)
def test_each_mistake_gets_its_own_advice(url: str, selection: str, advice: str) -> None:
    push_two_hosts(url)

    with pytest.raises(StoreError, match=advice):
        open_fleet(f"{url}&{selection}")
