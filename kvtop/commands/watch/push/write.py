"""Inserts batches into ClickHouse. Inserts are idempotent, even after a partial failure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from kvtop.fleet.clickhouse.batch import RowBatch
from kvtop.fleet.clickhouse.client import MAX_HASHES_PER_QUERY, ClickHouseClient, Row, quote
from kvtop.fleet.clickhouse.schema import (
    INCIDENTS,
    OUTCOME_COLUMNS,
    PROFILES,
    REQUESTS,
    STACKS,
    has_outcomes,
)


def insert_batches(client: ClickHouseClient, batches: Sequence[RowBatch]) -> None:
    """Insert batches into ClickHouse. Raises StoreError.

    Stacks go first, so that a reader never sees a profile without its stacks.
    """
    _insert_new_stacks(client, batches)
    requests, profiles, incidents = list[Row](), list[Row](), list[Row]()
    # Deduplicate here, because old servers only replace rows from earlier inserts.
    for batch in {(batch.time, batch.id): batch for batch in batches}.values():
        common = batch.common_columns
        requests += [common | row for row in batch.requests]
        profiles += [common | row for row in batch.profiles]
        incidents += [common | row for row in batch.incidents]
    if requests and not has_outcomes(client):
        requests = [{key: row[key] for key in row.keys() - OUTCOME_COLUMNS} for row in requests]
    client.insert(REQUESTS.name, requests)
    client.insert(PROFILES.name, profiles)
    client.insert(INCIDENTS.name, incidents)


def _insert_new_stacks(client: ClickHouseClient, batches: Sequence[RowBatch]) -> None:
    """Send only the stacks that no host of the service has sent for that day.

    Asking the server is cheaper than sending them, and unlike a local cache it cannot be stale.
    """
    groups = defaultdict[tuple[str, str, str], dict[int, Row]](dict)
    for batch in batches:
        group = groups[batch.service, batch.day, batch.expires]
        group.update((row["hash"], row) for row in batch.stacks)
    for (service, day, expires), stacks in groups.items():
        common = {"service": service, "day": day, "expires": expires}
        hashes = sorted(stacks)
        for first in range(0, len(hashes), MAX_HASHES_PER_QUERY):
            wanted = hashes[first : first + MAX_HASHES_PER_QUERY]
            rows = client.select(
                f"SELECT DISTINCT hash FROM {client.table(STACKS.name)} "
                f"WHERE service = {quote(service)} AND day = toDate({quote(day)}) "
                f"AND expires >= toDate({quote(expires)}) "
                f"AND hash IN ({','.join(map(str, wanted))})"
            )
            stored = {str(row.get("hash")) for row in rows}
            new = (stacks[stack_hash] for stack_hash in wanted if str(stack_hash) not in stored)
            client.insert(STACKS.name, (common | row for row in new))
