"""Parses ``clickhouse://SERVER[,SERVER...]/DATABASE?service=NAME&LABEL=VALUE...``.

The same URL names where ``kvtop watch`` writes (`Destination`) and what other commands read
(`Query`). A message never quotes the URL, in case someone has put a password into it.
"""

from __future__ import annotations

import re
from collections import defaultdict
from datetime import datetime, timedelta
from math import ceil
from typing import NamedTuple
from urllib.parse import unquote

from msgspec import Struct

from kvtop.config.units import UNIT_SECONDS
from kvtop.config.values import MAX_PORT, InvalidValue, duration, time_of_day
from kvtop.fleet.clickhouse.errors import StoreError
from kvtop.util import redact

EXAMPLE = "clickhouse://HOST:8123/kvtop?service=NAME"
HOST_LABEL = "host"
DEFAULT_DATABASE = "kvtop"
DEFAULT_RETENTION_DAYS = 30
DEFAULT_RANGE_SECONDS = 3600
MAX_RETENTION_DAYS = 3650
MAX_LABEL_LENGTH = 200
MAX_UNIX_TIME = 2**31 - 1
"""The latest Unix time allowed in a query. ClickHouse 18 cannot represent much later times."""
_HTTP_PORT, _HTTPS_PORT = 8123, 8443
_NATIVE_PORTS = 9000, 9440

_URL = re.compile(
    r"clickhouse(?P<tls>s?)://(?P<servers>[^/?]*)(?:/(?P<database>[^?]*))?(?:\?(?P<query>.*))?",
    re.IGNORECASE | re.DOTALL,
)
_SERVER = re.compile(
    r"(?P<host>(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[0-9A-Fa-f:.]+\])(?::(?P<port>[0-9]{1,5}))?",
    re.ASCII,
)
_IDENTIFIER = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,63}")
_CLUSTER = re.compile(r"[A-Za-z0-9_-]{1,64}")
_PARAMETER = re.compile(r"(?P<name>[A-Za-z_][A-Za-z0-9_.-]{0,63})(?P<not>!?)=(?P<value>.*)")
_TIME_OF_DAY = re.compile(r"[0-9]{2}:[0-9]{2}(?::[0-9]{2})?")
_SETTINGS = "service", "cluster", "retention", "from", "to"
"""The URL parameters that are settings. All other parameters are labels."""
_CREDENTIAL_PARAMETERS = "user", "username", "password"
_NO_CREDENTIALS = (
    "a ClickHouse URL must not contain credentials, because other users can see it; set "
    "KVTOP_CLICKHOUSE_USER, and KVTOP_CLICKHOUSE_PASSWORD or KVTOP_CLICKHOUSE_PASSWORD_FILE."
)


class Address(Struct, frozen=True):
    """The ClickHouse servers and database that hold kvtop's tables."""

    servers: tuple[str, ...]
    """The servers as ``host:port``. The first receives all inserts and queries; the others are
    contacted only to manage tables."""
    uses_tls: bool
    database: str
    cluster: str = ""
    """The ClickHouse cluster name from the servers' configuration, or "" for a single server."""


class Destination(Struct, frozen=True):
    """Where a host's data goes, and how it is labeled."""

    address: Address
    service: str
    host: str = ""
    """The host name to store with the data, or "" to use the profiled machine's name."""
    labels: tuple[str, ...] = ()
    """The labels to store with the data, each as ``name=value``."""
    retention_days: int = DEFAULT_RETENTION_DAYS


class LabelFilter(Struct, frozen=True):
    """A filter that selects data whose label is among ``values``, or is not if ``is_negated``."""

    name: str
    values: tuple[str, ...]
    is_negated: bool = False

    @property
    def text(self) -> str:
        """The filter for display, such as ``host!=web1``."""
        operator = "!=" if self.is_negated else "="
        return f"{self.name}{operator}{'|'.join(self.values)}"


class Query(Struct, frozen=True):
    """Selects the stored data that was recorded from ``start`` to ``end``, in Unix time.

    Data is stored in batches, and a batch matches if it began in [``start``, ``end``).
    """

    address: Address
    service: str
    filters: tuple[LabelFilter, ...]
    start: int
    end: int
    title: str
    """The service, the filters, and the time range as the user wrote it."""


class _ParsedUrl(NamedTuple):
    address: Address
    settings: dict[str, str]
    filters: tuple[LabelFilter, ...]


def parse_destination(url: str) -> Destination:
    """Parse the URL of ``--push``. Raises StoreError."""
    address, settings, filters = _parse(url)
    if "service" not in settings:
        raise StoreError("the URL needs the name of the service; add ?service=NAME.")
    if settings.keys() & {"from", "to"}:
        raise StoreError("from= and to= only apply to reading; remove them from the URL.")
    labels = {}
    for label in filters:
        if label.is_negated or len(label.values) > 1:
            raise StoreError(f"the label {label.name} needs exactly one value, as in env=prod.")
        labels[label.name] = label.values[0]
    host = labels.pop(HOST_LABEL, "")
    pairs = tuple(f"{name}={value}" for name, value in sorted(labels.items()))
    return Destination(address, settings["service"], host, pairs, _retention_days(settings))


def parse_query(url: str, now: float) -> Query:
    """Parse a ClickHouse URL into a query. Raises StoreError.

    The query's ``service`` is "" if the URL names none.
    """
    address, settings, filters = _parse(url)
    end = _unix_time("to", settings.get("to", "now"), now, latest=now)
    start = max(0, end - DEFAULT_RANGE_SECONDS)
    if "from" in settings:
        start = _unix_time("from", settings["from"], now, latest=end - 1)
    if start >= end:
        raise StoreError("from= must be before to=, as in from=2h&to=1h.")
    service = settings.get("service", "")
    times = [f"{name}={settings[name]}" for name in ("from", "to") if name in settings]
    title = " ".join([service, *(label.text for label in filters), *times])
    return Query(address, service, filters, start, end, title)


def _parse(url: str) -> _ParsedUrl:
    match = _URL.fullmatch(url)
    if match is None:
        raise StoreError(f"the URL must have the form {EXAMPLE}, or clickhouses:// for TLS.")
    if "@" in url:
        raise StoreError(_NO_CREDENTIALS)
    uses_tls = bool(match["tls"])
    servers = tuple(_server(text, uses_tls) for text in match["servers"].split(","))
    database = (match["database"] or "").removesuffix("/") or DEFAULT_DATABASE
    if not _IDENTIFIER.fullmatch(database):
        raise StoreError("the database in the URL may only have letters, digits and _.")
    settings, filters = _parameters(match["query"] or "")
    cluster = settings.get("cluster", "")
    if cluster and not _CLUSTER.fullmatch(cluster):
        raise StoreError("cluster= may only have letters, digits, _ and -.")
    if len(servers) > 1 and not cluster:
        raise StoreError("several servers need cluster=NAME, from their <remote_servers> setting.")
    return _ParsedUrl(Address(servers, uses_tls, database, cluster), settings, filters)


def _server(text: str, uses_tls: bool) -> str:
    match = _SERVER.fullmatch(text)
    if match is None:
        raise StoreError(f"the URL has no valid host and port; write it as {EXAMPLE}.")
    default_port = _HTTPS_PORT if uses_tls else _HTTP_PORT
    port = int(match["port"] or default_port)
    if not 1 <= port <= MAX_PORT:
        raise StoreError(f"the port in the URL must be from 1 to {MAX_PORT}.")
    return f"{match['host']}:{port}"


def is_native_port(server: str) -> bool:
    """Return whether ``host:port`` uses a default port of ClickHouse's native protocol."""
    return int(server.rpartition(":")[2]) in _NATIVE_PORTS


def _parameters(query: str) -> tuple[dict[str, str], tuple[LabelFilter, ...]]:
    settings: dict[str, str] = {}
    values_by_label = defaultdict[tuple[str, bool], list[str]](list)
    for parameter in filter(None, query.split("&")):
        name, is_negated, value = _parameter(parameter)
        if name not in _SETTINGS:
            values_by_label[name, is_negated].append(value)
        elif is_negated or name in settings:
            raise StoreError(f"the URL may have {name} only once, as {name}=VALUE.")
        else:
            settings[name] = value
    filters = tuple(
        LabelFilter(name, tuple(values), is_negated)
        for (name, is_negated), values in values_by_label.items()
    )
    return settings, filters


def _parameter(text: str) -> tuple[str, bool, str]:
    """Parse a URL parameter into (name, is_negated, value). A "+" is not decoded as a space."""
    match = _PARAMETER.fullmatch(text)
    if match is None:
        raise StoreError("each parameter of the URL must be NAME=VALUE or NAME!=VALUE.")
    name, value = match["name"], unquote(match["value"])
    if name.lower() in _CREDENTIAL_PARAMETERS or redact.secret_values([f"{name}={value}"]):
        raise StoreError(_NO_CREDENTIALS)
    if not 1 <= len(value) <= MAX_LABEL_LENGTH or not value.isprintable():
        raise StoreError(f"{name}= needs a value of 1 to {MAX_LABEL_LENGTH} printable characters.")
    return name, bool(match["not"]), value


def _retention_days(settings: dict[str, str]) -> int:
    if "retention" not in settings:
        return DEFAULT_RETENTION_DAYS
    try:
        days = ceil(duration(settings["retention"]) / UNIT_SECONDS["d"])
    except InvalidValue as error:
        raise StoreError(f"retention= {error}.") from None
    if not 1 <= days <= MAX_RETENTION_DAYS:
        raise StoreError(f"retention= must be from 1d to {MAX_RETENTION_DAYS}d.")
    return days


def _unix_time(name: str, text: str, now: float, latest: float) -> int:
    try:
        return min(max(0, ceil(_parse_time(text, now, latest))), MAX_UNIX_TIME)
    except InvalidValue, ValueError, OverflowError:
        raise StoreError(
            f"{name}= must be an age such as 2h, a time such as 03:00 or 2026-12-20T03:00, or one "
            "of now, today and yesterday."
        ) from None


def _parse_time(text: str, now: float, latest: float) -> float:
    """Return the Unix time for ``now``, ``today``, ``yesterday``, an age like ``2h``, or ISO 8601.

    ``today`` and ``yesterday`` mean the local midnight that starts the day. A time of day without a
    date means its last occurrence up to ``latest``.
    """
    if _TIME_OF_DAY.fullmatch(text):
        return time_of_day(text)(latest)
    midnight = datetime.fromtimestamp(now).replace(hour=0, minute=0, second=0, microsecond=0)
    named_times = {
        "now": now,
        "today": midnight.timestamp(),
        "yesterday": (midnight - timedelta(days=1)).timestamp(),
    }
    if text in named_times:
        return named_times[text]
    try:
        return now - duration(text.removeprefix("-"))
    except InvalidValue:
        return datetime.fromisoformat(text).timestamp()
