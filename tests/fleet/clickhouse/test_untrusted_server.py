"""A server that is not ClickHouse, or is hostile, gets one clear error."""

from __future__ import annotations

import json
import re
import time
from base64 import b64decode
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.cli.main import main
from kvtop.fleet.clickhouse import client, queries
from kvtop.fleet.clickhouse.address import parse_query
from kvtop.fleet.clickhouse.errors import StoreError, UnavailableError
from kvtop.fleet.clickhouse.schema import TABLES
from tests.fleet.clickhouse.fake_server import Request, Response, fake_server
from tests.fleet.clickhouse.hosts import client_for

pytestmark = pytest.mark.live

COVERAGE = {
    "batches": 1, "hosts": 1, "first_time": 0, "last_time": 0, "end_time": 60,
    "all_seconds": 60, "all_request_seconds": 0, "any_multiplexed": 0,
}  # fmt: skip
WEIGHT = {"stack": "1", "all_samples": "1", "all_ns": "5"}
STACK = {"hash": "1", "program": "shop", "frames": ["main\tshop\tnative\t\t0"]}
Flame = Callable[[Callable[[Request], Response]], tuple[int, str, str]]


def answering(**changes: object) -> Callable[[Request], Response]:
    """Return a server with one stack, in whose results some columns are replaced."""
    results = {
        b"system.tables": [{"name": table.name, "engine": "Distributed"} for table in TABLES],
        b"system.columns": [
            {"table": table.name, "name": name, "type": column_type}
            for table in TABLES
            for name, column_type in table.columns.items()
        ],
        b"uniqExact": [COVERAGE | changes],
        b"ARRAY JOIN": [WEIGHT | changes],
        b"LIMIT 1 BY": [STACK | changes],
    }

    def respond(request: Request) -> Response:
        [rows] = [rows for keyword, rows in results.items() if keyword in request.body]
        return 200, "\n".join(map(json.dumps, rows)).encode()

    return respond


@pytest.fixture
def flame(capfd: pytest.CaptureFixture[str]) -> Flame:
    def run(respond: Callable[[Request], Response]) -> tuple[int, str, str]:
        with fake_server(respond) as server:
            code = main(["flame", f"clickhouse://{server}?service=shop", "--format", "folded"])
        return code, *capfd.readouterr()

    return run


def test_control_characters_in_names_are_escaped(flame: Flame) -> None:
    code, out, _ = flame(answering(program="\x1b[2J", frames=["\x1b]0;x\t\tnative\t\t0"]))

    assert code == 0
    assert out.endswith("\\x1b[2J;\\x1b]0:x 5\n")


@pytest.mark.parametrize(
    "changes",
    [
        {"all_ns": "-5"},
        {"all_ns": None},
        {"all_seconds": float("nan")},
        {"first_time": 10**30},
        {"program": 7},
        {"frames": 7},
        {"frames": [7]},
        {"frames": [[]]},
        {"frames": ["main"]},
        {"frames": ["main\t\talien\t\t0"]},
    ],
    ids=str,
)
def test_malformed_values_are_refused(flame: Flame, changes: dict[str, object]) -> None:
    code, _, err = flame(answering(**changes))

    assert code == 2
    assert "returned data that is not from kvtop" in err


def test_a_stack_of_absurd_depth_is_refused(flame: Flame) -> None:
    code, _, err = flame(answering(frames=["f\t\tnative\t\t0"] * 70_000))

    assert code == 2
    assert "a stack has more than" in err


@pytest.mark.parametrize(
    "response", [(200, b"<html>"), (200, b"[1]"), (200, b"[" * 100_000), (404, b""), (302, b"")]
)
def test_another_kind_of_server_is_recognized(flame: Flame, response: Response) -> None:
    code, _, err = flame(lambda request: response)

    assert code == 2
    assert "does not respond like ClickHouse" in err


def test_the_size_of_a_response_is_limited(flame: Flame, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "MAX_RESPONSE_BYTES", 1 << 20)

    code, _, err = flame(lambda request: (200, b" " * (2 << 20)))

    assert code == 2
    assert "larger than 1 MB" in err


def test_a_password_that_the_server_echoes_is_hidden(
    flame: Flame, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "password").write_text("hunter22\n")
    monkeypatch.setenv(client.PASSWORD_FILE_VARIABLE, str(tmp_path / "password"))

    def echo(request: Request) -> Response:
        token = request.authorization.split()[1].encode()
        return 500, b"Code: 62. " + token + b" " + b64decode(token)

    _, _, err = flame(echo)

    assert "(error 62: *** default:***)" in err


def test_a_web_page_does_not_acknowledge_an_insert() -> None:
    with fake_server(lambda request: (200, b"<html>")) as server, pytest.raises(StoreError):
        client_for(f"clickhouse://{server}?service=shop").insert("profiles", [{"batch": 1}])


def select_from(server: str) -> list[client.Row]:
    return client_for(f"clickhouse://{server}?service=shop").select("SELECT 1")


def test_a_response_that_ends_early_is_not_taken_for_the_whole_result() -> None:
    with (
        fake_server(lambda request: (200, b'{"stack":"1"}\n'), missing_bytes=14) as server,
        pytest.raises(UnavailableError, match="the connection was closed"),
    ):
        select_from(server)


@pytest.mark.parametrize(
    "response",
    [
        (500, b'{"exception": "Code: 279. DB::Exception: No \\"db2\\"."}\n'),
        (200, b'{"stack":"1"}\n{"exception": "Code: 279. DB::Exception: No \\"db2\\"."}\n'),
        (200, b'{"stack":"1"}\nCode: 279. DB::Exception: No "db2".\n'),
    ],
    ids=["as JSON", "as JSON after rows", "as text after rows"],
)
def test_an_error_is_recognized_in_any_form(response: Response) -> None:
    with (
        fake_server(lambda request: response) as server,
        pytest.raises(UnavailableError, match=r'a shard .* \(error 279: No "db2"\)'),
    ):
        select_from(server)


def test_a_name_that_looks_like_an_error_is_data(flame: Flame) -> None:
    code, _, _ = flame(answering(program='\nCode: 279. {"exception": "Code: 279'))

    assert code == 0


def test_a_rate_limit_is_an_outage_and_not_a_wrong_url() -> None:
    with fake_server(lambda request: (429, b"")) as server, pytest.raises(UnavailableError):
        select_from(server)


def test_stacks_that_exceed_one_response_are_read_in_several() -> None:
    def respond(request: Request) -> Response:
        hashes = re.findall(r"\d+", request.body.decode().partition("hash IN")[2].split(")")[0])
        return 200, "\n".join(json.dumps(STACK | {"hash": key}) for key in hashes).encode()

    with fake_server(respond) as server:
        url = f"clickhouse://{server}?service=shop"
        limited = replace(client_for(url), max_response_bytes=20_000)
        stacks = list(queries.stacks(limited, parse_query(url, time.time()), range(999)))

    assert [stack.hash for stack in stacks] == list(range(999))
