"""The SELECT statements that merge a fleet, and the validation of their results.

A malformed result raises KeyError, TypeError or ValueError.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from msgspec import Struct

from kvtop.analysis.fleet import MAX_INCIDENTS, MAX_ROUTES, HostUsage, LoggedIncident, MatchedData
from kvtop.analysis.requests.routes import ALL_ROUTES, Route
from kvtop.fleet.clickhouse.address import HOST_LABEL, LabelFilter, Query
from kvtop.fleet.clickhouse.batch import CPU_EVENT, EVENTS, MAX_HASH, utc_day
from kvtop.fleet.clickhouse.client import MAX_HASHES_PER_QUERY, ClickHouseClient, Row, quote
from kvtop.fleet.clickhouse.errors import ResultTooLargeError
from kvtop.fleet.clickhouse.schema import (
    INCIDENTS,
    PROFILES,
    REQUESTS,
    STACKS,
    ClickHouseTable,
    has_outcomes,
)
from kvtop.model.events import Outcomes
from kvtop.util.bounded_decoders import MAX_COUNTER, to_counter
from kvtop.util.histogram import Histogram
from kvtop.util.sanitize import safe_text

MAX_STACKS = 100_000
"""Maximum number of distinct stacks read per time range, to bound time and memory. The lightest
stacks beyond that are merged into one."""
MAX_HOSTS = 20
_PROFILES_PER_BLOCK = 128
"""ClickHouse's ``max_block_size`` for reading profiles. Each row has hundreds of stacks, and the
default of 65,536 rows takes twice the CPU time."""
_MIN_HASHES_PER_QUERY = 100
"""Number of stack hashes at or below which a query is not split further. A query with more hashes
is retried with half as many if its response is too large. This many real stacks always fit in a
response.
"""
_MAX_NAMES = 10
"""Maximum number of services, hosts or labels listed in a message."""
_MAX_UNIX_TIME = 2**32 - 1
_MAX_BUCKET = 2000
"""The highest latency histogram bucket index accepted. It is far beyond any real latency, but
cannot overflow a float."""


class Weight(Struct, frozen=True):
    """A stack's sample count, and the time that the samples represent."""

    samples: int
    nanoseconds: int


class StoredStack(Struct, frozen=True):
    """A stack read from ClickHouse, with its frames still serialized."""

    hash: int
    program: str
    frames: list[str]


class BatchTimes(NamedTuple):
    """The Unix times at which the first and the last batch began."""

    first: int
    last: int


def coverage(client: ClickHouseClient, query: Query, event: str) -> MatchedData:
    """Return the number of batches, hosts and seconds that a query matches for an event."""
    rows = client.select(
        "SELECT count() AS batches, uniqExact(host) AS hosts, min(toUInt32(time)) AS first_time, "
        "max(toUInt32(time)) AS last_time, "
        "max(toUInt32(time) + greatest(seconds, request_seconds)) AS end_time, "
        "sum(seconds) AS all_seconds, sum(request_seconds) AS all_request_seconds, "
        f"max(is_multiplexed) AS any_multiplexed {_from_profiles(client, query, event)}"
    )
    if not rows:
        return MatchedData(0, 0, 0, 0, 0.0, 0.0, 0.0, False)
    row = rows[0]
    return MatchedData(
        to_counter(row["batches"]),
        to_counter(row["hosts"]),
        to_counter(row["first_time"], _MAX_UNIX_TIME),
        to_counter(row["last_time"], _MAX_UNIX_TIME),
        _amount(row["end_time"], _MAX_UNIX_TIME),
        _amount(row["all_seconds"]),
        _amount(row["all_request_seconds"]),
        bool(row["any_multiplexed"]),
    )


def stack_weights(client: ClickHouseClient, query: Query, event: str) -> dict[int | None, Weight]:
    """Return the weight of each stack hash. Stacks beyond `MAX_STACKS` are summed under None."""
    rows = client.select(
        "SELECT stack, sum(stack_samples) AS all_samples, sum(stack_ns) AS all_ns "
        f"FROM {client.table(PROFILES.name)} FINAL "
        "ARRAY JOIN stacks AS stack, samples AS stack_samples, nanoseconds AS stack_ns "
        # This skips the arrays of other hosts. It is safe with FINAL, as repeated rows are equal.
        f"PREWHERE {_conditions(query)} AND event = {quote(event)} "
        f"GROUP BY stack ORDER BY all_ns DESC, stack LIMIT {MAX_STACKS} "
        f"SETTINGS max_block_size = {_PROFILES_PER_BLOCK}"
    )
    weights: dict[int | None, Weight] = {
        to_counter(row["stack"], MAX_HASH): _weight(row) for row in rows
    }
    if len(rows) >= MAX_STACKS:
        [row] = client.select(
            "SELECT sum(arraySum(samples)) AS all_samples, sum(arraySum(nanoseconds)) AS all_ns "
            f"{_from_profiles(client, query, event)}"
        )
        total = _weight(row)
        samples = sum(weight.samples for weight in weights.values())
        nanoseconds = sum(weight.nanoseconds for weight in weights.values())
        weights[None] = Weight(
            max(0, total.samples - samples), max(0, total.nanoseconds - nanoseconds)
        )
    return weights


def stacks(
    client: ClickHouseClient, query: Query, hashes: Collection[int]
) -> Iterator[StoredStack]:
    """Yield the stored stacks with these hashes.

    They are fetched in sorted chunks, so each query covers a separate range of the sorting key.
    """
    remaining, per_query = sorted(hashes), MAX_HASHES_PER_QUERY
    while wanted := remaining[:per_query]:
        try:
            rows = _stack_rows(client, query, wanted)
        except ResultTooLargeError:  # The stacks of Java and C++ can take tens of kB each.
            if len(wanted) <= _MIN_HASHES_PER_QUERY:
                raise
            per_query = len(wanted) // 2
            continue
        del remaining[:per_query]
        for row in rows:
            yield StoredStack(
                to_counter(row["hash"], MAX_HASH), _text(row["program"]), row["frames"]
            )


def _stack_rows(client: ClickHouseClient, query: Query, hashes: Collection[int]) -> list[Row]:
    first_day, last_day = (quote(utc_day(time).isoformat()) for time in (query.start, query.end))
    return client.select(
        f"SELECT hash, program, frames FROM {client.table(STACKS.name)} "
        f"WHERE service = {quote(query.service)} "
        f"AND day >= toDate({first_day}) AND day <= toDate({last_day}) "
        f"AND hash IN ({','.join(map(str, hashes))}) LIMIT 1 BY hash"
    )


def routes(client: ClickHouseClient, query: Query, seconds: float) -> list[Route]:
    """Return the routes with the most responses. Each rate is the count divided by ``seconds``."""
    rows = client.select(
        f"SELECT route, is_long_poll, {_route_totals(client)} {_from(client, REQUESTS, query)} "
        "GROUP BY route, is_long_poll "
        f"ORDER BY is_long_poll, all_responses DESC, route LIMIT {MAX_ROUTES}"
    )
    return [
        replace(_route(_text(row["route"]), row, seconds), is_long_poll=bool(row["is_long_poll"]))
        for row in rows[:MAX_ROUTES]
    ]


def all_requests(client: ClickHouseClient, query: Query, seconds: float) -> Route:
    """Return the request statistics of all routes combined, excluding long polls."""
    source = _from(client, REQUESTS, query)
    rows = client.select(f"SELECT {_route_totals(client)} {source} AND is_long_poll = 0")
    return _route(ALL_ROUTES, rows[0], seconds) if rows else Route(ALL_ROUTES)


def incidents(client: ClickHouseClient, query: Query) -> list[LoggedIncident]:
    """Return the latest incidents, newest first."""
    rows = client.select(
        f"SELECT toUInt32(time) AS unix_time, host, text {_from(client, INCIDENTS, query)} "
        f"ORDER BY unix_time DESC, host LIMIT {MAX_INCIDENTS}"
    )
    return [
        LoggedIncident(
            to_counter(row["unix_time"], _MAX_UNIX_TIME), _text(row["host"]), _text(row["text"])
        )
        for row in rows[:MAX_INCIDENTS]
    ]


def busiest_hosts(client: ClickHouseClient, query: Query) -> list[HostUsage]:
    """Return the hosts that used the most cores while they were recorded."""
    rows = client.select(
        "SELECT host, sum(arraySum(nanoseconds)) / 1e9 AS cpu_seconds, sum(seconds) AS all_seconds "
        f"{_from_profiles(client, query, CPU_EVENT)} GROUP BY host HAVING all_seconds > 0 "
        f"ORDER BY cpu_seconds / all_seconds DESC, host LIMIT {MAX_HOSTS} "
        f"SETTINGS max_block_size = {_PROFILES_PER_BLOCK}"
    )
    return [
        HostUsage(_text(row["host"]), _amount(row["cpu_seconds"]), _amount(row["all_seconds"]))
        for row in rows[:MAX_HOSTS]
    ]


def has_profiles(client: ClickHouseClient, query: Query) -> bool:
    """Return whether a query matches a profile of any event."""
    return bool(client.select(f"SELECT host {_from_with_repeats(client, query)} LIMIT 1"))


def event_spans(client: ClickHouseClient, query: Query) -> dict[str, BatchTimes]:
    """Return when the matching profiles were recorded, keyed by event name, such as "off-cpu"."""
    rows = client.select(
        "SELECT event, min(toUInt32(time)) AS first_time, max(toUInt32(time)) AS last_time "
        f"{_from_with_repeats(client, query)} GROUP BY event"
    )
    return {
        row["event"]: BatchTimes(
            to_counter(row["first_time"], _MAX_UNIX_TIME),
            to_counter(row["last_time"], _MAX_UNIX_TIME),
        )
        for row in rows
        if row["event"] in EVENTS
    }


def label_names(client: ClickHouseClient, query: Query) -> list[str]:
    """Return ``host`` and up to `_MAX_NAMES` other label names in the data that a query matches."""
    name = "splitByChar('=', arrayJoin(labels))[1]"
    return [HOST_LABEL, *_names(client, name, _from_with_repeats(client, query))]


def label_values(client: ClickHouseClient, query: Query, label: str) -> list[str]:
    """Return up to `_MAX_NAMES` values of a label in the data that a query matches."""
    source = _from_with_repeats(client, query)
    if label == HOST_LABEL:
        return _names(client, "host", source)
    prefix = f"{label}="
    pair = f"arrayJoin(arrayFilter(pair -> position(pair, {quote(prefix)}) = 1, labels))"
    return [text.removeprefix(prefix) for text in _names(client, pair, source)]


def services(client: ClickHouseClient) -> list[str]:
    """Return up to `_MAX_NAMES` names of stored services, for an error message."""
    return _names(client, "service", f"FROM {client.table(PROFILES.name)}")


def _names(client: ClickHouseClient, expression: str, source: str) -> list[str]:
    rows = client.select(
        f"SELECT DISTINCT {expression} AS name {source} ORDER BY name LIMIT {_MAX_NAMES}"
    )
    return [_text(row["name"]) for row in rows[:_MAX_NAMES]]


def _route_totals(client: ClickHouseClient) -> str:
    # In a row without outcomes, only the abandoned requests are known to have failed.
    succeeded, failed = "0", "sum(abandoned)"
    if has_outcomes(client):
        succeeded, failed = "sum(succeeded)", "sum(if(succeeded + failed > 0, failed, abandoned))"
    return (
        "sum(responses) AS all_responses, sum(abandoned) AS all_abandoned, "
        f"{succeeded} AS all_succeeded, {failed} AS all_failed, "
        "max(max_seconds) AS longest, sumMap(buckets, counts) AS latencies"
    )


def _route(name: str, row: Row, seconds: float) -> Route:
    buckets, counts = row["latencies"]
    pairs = [
        (to_counter(bucket, _MAX_BUCKET), to_counter(count))
        for bucket, count in zip(buckets, counts, strict=True)
    ]
    histogram = Histogram.from_buckets(pairs, _amount(row["longest"]))
    responses, succeeded = _amount(row["all_responses"]), _amount(row["all_succeeded"])
    failed = _amount(row["all_failed"])
    outcomes = Outcomes(succeeded, failed, max(0, round(responses - succeeded - failed)))
    return Route(
        name,
        rate=responses / seconds if seconds else 0.0,
        count=round(responses),
        p50=histogram.quantile(0.5),
        p99=histogram.quantile(0.99),
        max=histogram.maximum or None,
        abandoned=round(_amount(row["all_abandoned"])),
        outcomes=outcomes,
        estimated_outcomes=outcomes,
        histogram=histogram,
    )


def _from(client: ClickHouseClient, table: ClickHouseTable, query: Query) -> str:
    return f"FROM {client.table(table.name)} FINAL WHERE {_conditions(query)}"


def _from_profiles(client: ClickHouseClient, query: Query, event: str) -> str:
    return f"{_from(client, PROFILES, query)} AND event = {quote(event)}"


def _from_with_repeats(client: ClickHouseClient, query: Query) -> str:
    """Return FROM and WHERE clauses without FINAL, for queries that tolerate duplicate rows."""
    return f"FROM {client.table(PROFILES.name)} WHERE {_conditions(query)}"


def _conditions(query: Query) -> str:
    conditions = [
        f"service = {quote(query.service)}",
        f"time >= toDateTime({query.start:d})",
        f"time < toDateTime({query.end:d})",
        *map(_label_condition, query.filters),
    ]
    return " AND ".join(conditions)


def _label_condition(label: LabelFilter) -> str:
    if label.name == HOST_LABEL:
        alternatives = [f"host = {quote(value)}" for value in label.values]
    else:
        alternatives = [f"has(labels, {quote(f'{label.name}={value}')})" for value in label.values]
    condition = f"({' OR '.join(alternatives)})"
    return f"NOT {condition}" if label.is_negated else condition


def _weight(row: Row) -> Weight:
    return Weight(to_counter(row["all_samples"]), to_counter(row["all_ns"]))


def _amount(value: Any, maximum: float = MAX_COUNTER) -> float:
    if not 0 <= float(value) <= maximum:  # This also rejects NaN.
        raise ValueError("a number is out of range")
    return float(value)


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError("a name is not a string")
    return safe_text(value)
