"""The outcomes of requests in ClickHouse, also in tables from before they were stored."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.cli.main import main
from kvtop.commands.watch.push.write import insert_batches
from kvtop.fleet.clickhouse.read import open_fleet
from kvtop.fleet.clickhouse.schema import OUTCOME_COLUMNS
from kvtop.model.events import Outcomes, ServedRequests
from tests.factories.run import START
from tests.factories.server import route
from tests.fleet.clickhouse.hosts import SECONDS, batches_of, busy_host, client_for, push, send

pytestmark = pytest.mark.live


def host(**fields):
    state, stats = busy_host(["parse"]), replace(route("GET /", 10, 0.01), **fields)
    for second in range(SECONDS):
        state.apply(ServedRequests(START + second + 0.5, 1.0, 1.0, (stats,)))
    return state


def outcomes(url: str) -> Outcomes:
    return open_fleet(url).details().routes[0].outcomes


def test_errors_on_one_host_fail_the_gate(url):
    push(f"{url}&host=good", host())
    push(f"{url}&host=bad", host(errors=1))

    assert main(["diff", f"{url}&host=good", f"{url}&host=bad", "--fail-on", "failed/req>1%"]) == 1
    assert outcomes(url) == Outcomes(1140, 60, 0)


def test_tables_without_outcomes_stay_usable_and_gain_the_columns(url):
    send(url, [])
    drops = ", ".join(f"DROP COLUMN {name}" for name in OUTCOME_COLUMNS)
    for server in client_for(url).for_each_server():
        for table in ("requests", "requests_local"):
            server.execute(f"ALTER TABLE {server.table(table)} {drops}")

    insert_batches(client_for(url), batches_of(host(errors=1, abandoned=2), url))
    assert outcomes(url) == Outcomes(0, 120, 480)
    assert main(["diff", url, url, "--fail-on", "failed/req>1%"]) == 2

    push(url, host(errors=1))
    assert outcomes(url) == Outcomes(540, 180, 480)
