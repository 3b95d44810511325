"""ClickHouse URLs: servers, labels, time ranges, and the refusal of credentials."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.fleet.clickhouse.address import Address, LabelFilter, parse_destination, parse_query
from kvtop.fleet.clickhouse.errors import StoreError

NOW = datetime(2026, 6, 20, 15, 30).timestamp()
URL = "clickhouse://db1?service=shop"


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("clickhouse://db1", Address(("db1:8123",), False, "kvtop")),
        ("clickhouses://[::1]/prod/", Address(("[::1]:8443",), True, "prod")),
        ("clickhouse://a:1,b/x?cluster=c", Address(("a:1", "b:8123"), False, "x", "c")),
    ],
)
def test_the_port_and_the_database_have_defaults(url: str, address: Address) -> None:
    assert parse_query(url, NOW).address == address


def test_unknown_parameters_are_labels() -> None:
    destination = parse_destination(f"{URL}&zone=eu%201&host=web1&env=prod&retention=36h")

    assert destination.labels == ("env=prod", "zone=eu 1")
    assert (destination.host, destination.retention_days) == ("web1", 2)


def test_a_repeated_label_selects_any_of_its_values() -> None:
    assert parse_query(f"{URL}&env=a&host!=web1&env=b", NOW).filters == (
        LabelFilter("env", ("a", "b")),
        LabelFilter("host", ("web1",), is_negated=True),
    )


@pytest.mark.parametrize(
    ("parameters", "start", "end"),
    [
        ("", NOW - 3600, NOW),
        ("from=2d&to=-1d", NOW - 2 * 86400, NOW - 86400),
        (
            "from=22:00&to=06:00",
            datetime(2026, 6, 19, 22).timestamp(),
            datetime(2026, 6, 20, 6).timestamp(),
        ),
        (
            "from=14:00&to=16:00",
            datetime(2026, 6, 19, 14).timestamp(),
            datetime(2026, 6, 19, 16).timestamp(),
        ),
        ("from=15:00", NOW - 1800, NOW),
        ("to=2h", NOW - 3 * 3600, NOW - 2 * 3600),
        (
            "from=yesterday&to=today",
            datetime(2026, 6, 19).timestamp(),
            datetime(2026, 6, 20).timestamp(),
        ),
        ("from=2026-06-01T03:00+02:00", datetime(2026, 6, 1, 1, tzinfo=UTC).timestamp(), NOW),
    ],
)
def test_a_time_is_an_age_a_day_or_a_date(parameters: str, start: float, end: float) -> None:
    query = parse_query(f"{URL}&{parameters}", NOW)

    assert (query.start, query.end) == (start, end)


@pytest.mark.parametrize(
    "url",
    [
        "clickhouse://bob:hunter22@db1?service=shop",
        "clickhouse://bob:hun/ter?22@db1?service=shop",
        f"{URL}&password=hunter22",
        f"{URL}&access_token=hunter22",
    ],
)
def test_credentials_are_refused_without_being_shown(url: str) -> None:
    with pytest.raises(StoreError, match="KVTOP_CLICKHOUSE_PASSWORD") as error:
        parse_destination(url)

    assert "22" not in str(error.value)


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("http://db1?service=shop", "must have the form"),
        ("clickhouse://?service=shop", "no valid host"),
        ("clickhouse://db1:70000?service=shop", "port"),
        ("clickhouse://db1/a`b?service=shop", "database"),
        ("clickhouse://db1,db2?service=shop", "cluster=NAME"),
        ("clickhouse://db1", "service=NAME"),
        (f"{URL}&cluster=a'b", "cluster="),
        (f"{URL}&service=other", "only once"),
        (f"{URL}&env", "NAME=VALUE"),
        (f"{URL}&env=%1b", "printable"),
        (f"{URL}&env!=prod", "exactly one value"),
        (f"{URL}&from=1h", "only apply to reading"),
        (f"{URL}&retention=long", "retention="),
    ],
)
def test_a_bad_destination_says_what_is_wrong(url: str, message: str) -> None:
    with pytest.raises(StoreError, match=message):
        parse_destination(url)


@pytest.mark.parametrize(
    "times", ["from=1h&to=2h", "from=noon", "from=25:00", "from=0001-01-01&to=0001-01-02"]
)
def test_a_bad_time_range_is_refused(times: str) -> None:
    with pytest.raises(StoreError, match="from= must be"):
        parse_query(f"{URL}&{times}", NOW)


@given(st.sampled_from(["clickhouse://", f"{URL}&", f"{URL}&to=", f"{URL}&retention="]), st.text())
def test_any_text_is_parsed_or_refused(prefix: str, rest: str) -> None:
    with suppress(StoreError):
        parse_query(prefix + rest, NOW)
    with suppress(StoreError):
        parse_destination(prefix + rest)
