"""Declares kvtop's tables, creates and checks them, and deletes expired data.

A retried insert repeats the same rows. All tables are ReplacingMergeTrees whose sorting key
identifies a row, the sharding key sends a repeated row to the same shard, and queries use FINAL. So
a row counts once, however often it was inserted, and no ZooKeeper is needed.

Each row has the date on which it expires, which is also the partition. Services can therefore have
different retention times in the same tables. Only types that ClickHouse 18.16 knows are used.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress

from msgspec import Struct

from kvtop.fleet.clickhouse.client import ClickHouseClient, quote
from kvtop.fleet.clickhouse.errors import StoreError

_FIRST_VERSION_WITH_TTL = 20
"""The first major ClickHouse version that always supports TTL, which was added during version
19."""
_LOCAL_SUFFIX = "_local"
_DISTRIBUTED = "Distributed"
_ENGINE = "ReplacingMergeTree"
_USE_ANOTHER_DATABASE = "name another database in the URL"


class ClickHouseTable(Struct, frozen=True):
    """The schema of one of kvtop's ClickHouse tables.

    On a cluster, it is a Distributed table over local tables with the suffix `_LOCAL_SUFFIX`.
    """

    name: str
    columns: Mapping[str, str]
    sorting_key: str
    sharding_key: str = "batch"
    index_granularity: int = 8192
    """The number of rows that ClickHouse reads together. It is lower for tables with large rows."""


_BATCH_COLUMNS = {
    "service": "String",
    "host": "String",
    "labels": "Array(String)",
    "time": "DateTime",
    "batch": "UInt64",
    "expires": "Date",
}
PROFILES = ClickHouseTable(
    "profiles",
    {
        **_BATCH_COLUMNS,
        "event": "String",
        "seconds": "Float64",
        "request_seconds": "Float64",
        "is_multiplexed": "UInt8",
        "stacks": "Array(UInt64)",
        "samples": "Array(UInt64)",
        "nanoseconds": "Array(UInt64)",
    },
    sorting_key="service, event, time, batch",
    index_granularity=128,
)
STACKS = ClickHouseTable(
    "stacks",
    {
        "service": "String",
        "day": "Date",
        "expires": "Date",
        "hash": "UInt64",
        "program": "String",
        "frames": "Array(String)",
    },
    sorting_key="service, day, hash",
    sharding_key="hash",
    index_granularity=1024,
)
REQUESTS = ClickHouseTable(
    "requests",
    {
        **_BATCH_COLUMNS,
        "route": "String",
        "is_long_poll": "UInt8",
        "responses": "Float64",
        "abandoned": "Float64",
        "max_seconds": "Float64",
        "buckets": "Array(UInt16)",
        "counts": "Array(UInt64)",
    },
    sorting_key="service, time, batch, route, is_long_poll",
    index_granularity=1024,
)
INCIDENTS = ClickHouseTable(
    "incidents", {**_BATCH_COLUMNS, "text": "String"}, sorting_key="service, time, batch"
)
TABLES = PROFILES, STACKS, REQUESTS, INCIDENTS
OUTCOME_COLUMNS = "succeeded", "failed"
"""Float64 columns of `REQUESTS` that the tables of kvtop 3.3 lack. The status of the remaining
responses was not seen. Both columns are 0 in rows that were written without them."""


def create_tables(client: ClickHouseClient) -> None:
    """Create missing tables on all listed servers, and check existing ones. Raises StoreError."""
    for server in client.for_each_server():
        engines = _checked_engines(server)
        if client.address.cluster:
            _require_distributed(server, engines)
        if missing := [table for table in TABLES if table.name not in engines]:
            _create(server, missing)
    # A user who may only insert keeps pushing, without outcomes.
    with suppress(StoreError):
        _add_outcome_columns(client)
    # This fails if the cluster has a shard that the URL does not list.
    client.select(f"SELECT count() AS found FROM {client.table(PROFILES.name)} WHERE service = ''")


def require_tables(client: ClickHouseClient) -> None:
    """Raise StoreError unless the first server has all tables, in the right form."""
    engines = _checked_engines(client)
    if any(table.name not in engines for table in TABLES):
        raise StoreError(
            f"{client.name} has no kvtop tables in the database {client.address.database}; "
            "check the URL, or send data with kvtop watch --push."
        )


def has_outcomes(client: ClickHouseClient, table: str = REQUESTS.name) -> bool:
    """Return whether the first server's table of requests has the `OUTCOME_COLUMNS`."""
    rows = client.select(
        f"SELECT name FROM system.columns WHERE database = {quote(client.address.database)} "
        f"AND table = {quote(table)}"
    )
    return {str(row.get("name")) for row in rows}.issuperset(OUTCOME_COLUMNS)


def _add_outcome_columns(client: ClickHouseClient) -> None:
    """Add the columns to the table of every shard first, and only then to the table over them."""
    additions = ", ".join(f"ADD COLUMN {name} Float64" for name in OUTCOME_COLUMNS)
    local = [REQUESTS.name + _LOCAL_SUFFIX] if client.address.cluster else []
    for table in (*local, REQUESTS.name):
        for server in client.for_each_server():
            if not has_outcomes(server, table):
                server.execute(f"ALTER TABLE {server.table(table)} {additions}")


def drop_expired(client: ClickHouseClient) -> None:
    """Drop expired partitions on servers whose ClickHouse version does not support TTL.

    Each server's own clock decides what has expired.
    """
    names = [table.name + suffix for table in TABLES for suffix in ("", _LOCAL_SUFFIX)]
    for server in client.for_each_server():
        if _supports_ttl(server):
            continue
        parts = server.select(
            "SELECT DISTINCT table, partition FROM system.parts "
            f"WHERE database = {quote(server.address.database)} AND active "
            "AND toUInt32OrZero(partition) BETWEEN 1 AND toYYYYMMDD(yesterday())"
        )
        for part in parts:
            table, partition = part.get("table"), str(part.get("partition"))
            if table in names and re.fullmatch(r"[0-9]{8}", partition):
                server.execute(f"ALTER TABLE {server.table(table)} DROP PARTITION {partition}")


def _checked_engines(client: ClickHouseClient) -> dict[str, str]:
    """Return each table's engine by name.

    Raises StoreError if a kvtop table has the wrong schema.
    """
    database = quote(client.address.database)
    tables = client.select(
        f"SELECT name, engine, sorting_key FROM system.tables WHERE database = {database}"
    )
    sorting_keys = {str(row.get("name")): str(row.get("sorting_key")) for row in tables}
    engines = {str(row.get("name")): str(row.get("engine")) for row in tables}
    rows = client.select(
        f"SELECT table, name, type FROM system.columns WHERE database = {database}"
    )
    columns = {(str(row.get("table")), str(row.get("name")), str(row.get("type"))) for row in rows}
    for table in TABLES:
        for name in engines.keys() & {table.name, table.name + _LOCAL_SUFFIX}:
            subject = f"the table {client.address.database}.{name} of {client.name}"
            for column, column_type in table.columns.items():
                if (name, column, column_type) not in columns:
                    raise StoreError(
                        f"{subject} lacks the column {column} {column_type}, so it is not from "
                        f"this version of kvtop; {_USE_ANOTHER_DATABASE}."
                    )
            if not engines[name].endswith((_ENGINE, _DISTRIBUTED)):
                raise StoreError(
                    f"{subject} is not a {_ENGINE}, so it would count retries twice; "
                    f"{_USE_ANOTHER_DATABASE}."
                )
            if engines[name].endswith(_ENGINE):
                _check_sorting_key(subject, sorting_keys[name], table)
    return engines


def _check_sorting_key(subject: str, sorting_key: str, table: ClickHouseTable) -> None:
    """Raise StoreError if the sorting key lacks a column, since distinct rows would be merged."""
    if not set(re.findall(r"\w+", sorting_key)).issuperset(table.sorting_key.split(", ")):
        raise StoreError(
            f"{subject} is not ordered by ({table.sorting_key}), so it would lose rows; "
            f"{_USE_ANOTHER_DATABASE}."
        )


def _require_distributed(client: ClickHouseClient, engines: Mapping[str, str]) -> None:
    if any(engines.get(table.name, _DISTRIBUTED) != _DISTRIBUTED for table in TABLES):
        raise StoreError(
            f"the tables of {client.name} were created without cluster=; remove it, or "
            f"{_USE_ANOTHER_DATABASE}."
        )


def _create(client: ClickHouseClient, tables: list[ClickHouseTable]) -> None:
    database, cluster = client.address.database, client.address.cluster
    if cluster:
        _check_cluster(client)
    has_ttl = _supports_ttl(client)
    client.execute(f"CREATE DATABASE IF NOT EXISTS `{database}`")
    for table in tables:
        types = dict(table.columns)
        if table is REQUESTS:
            types |= dict.fromkeys(OUTCOME_COLUMNS, "Float64")
        columns = ", ".join(f"{name} {column_type}" for name, column_type in types.items())
        local_name = table.name + _LOCAL_SUFFIX if cluster else table.name
        ttl = "TTL toDateTime(expires, 'UTC') " if has_ttl else ""
        client.execute(
            f"CREATE TABLE IF NOT EXISTS {client.table(local_name)} ({columns}) ENGINE = {_ENGINE} "
            f"PARTITION BY toYYYYMMDD(expires) ORDER BY ({table.sorting_key}) {ttl}"
            f"SETTINGS index_granularity = {table.index_granularity}"
        )
        if cluster:
            arguments = ", ".join(map(quote, (cluster, database, local_name)))
            client.execute(
                f"CREATE TABLE IF NOT EXISTS {client.table(table.name)} ({columns}) "
                f"ENGINE = {_DISTRIBUTED}({arguments}, {table.sharding_key})"
            )


def _check_cluster(client: ClickHouseClient) -> None:
    cluster = client.address.cluster
    servers = client.select(
        f"SELECT shard_num FROM system.clusters WHERE cluster = {quote(cluster)}"
    )
    if not servers:
        raise StoreError(
            f"{client.name} has no cluster {cluster}; use a name from its table system.clusters."
        )
    if len({str(row.get("shard_num")) for row in servers}) < len(servers):
        raise StoreError(
            f"the cluster {cluster} has replicas, and kvtop does not create replicated tables; "
            "create them as docs/fleet.md describes."
        )


def _supports_ttl(client: ClickHouseClient) -> bool:
    rows = client.select("SELECT version() AS version")
    match = re.match(r"([0-9]{1,4})\.", str(rows[0].get("version"))) if rows else None
    if match is None:
        raise StoreError(f"{client.name} did not state its version; check the host and the port.")
    return int(match[1]) >= _FIRST_VERSION_WITH_TTL
