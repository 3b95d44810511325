"""Parsers for option values.

Each converts a string, or raises `InvalidValue` with a message that follows the option's name,
such as "must be from 1 to 9".
"""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Callable
from datetime import datetime, time, timedelta
from decimal import Decimal
from ipaddress import ip_address
from math import isfinite
from pathlib import Path
from typing import NamedTuple

from kvtop.config.units import COUNTS, UNIT_BYTES, UNIT_SECONDS, Units
from kvtop.util.formatting import address_text
from kvtop.util.user_regex import PatternError, UserPattern

BUILT_IN_STORES = ("raft", "etcd")
"""The key-value stores that kvtop can start by itself."""
DESCRIBED_STORES = ("etcd", "consul", "vault", "raft")
"""The key-value stores for which kvtop ships a description file."""
CALL_GRAPH_MODES = ("auto", "fp", "dwarf", "lbr")
MAX_PORT = 65535
STORE_FILE_PATTERNS = ("node[0-9]*", "cluster-id", "etcd-cluster.json")
"""Glob patterns for everything that the built-in stores open in their data directory."""

_DWARF_STACK_SIZES = range(8, 65528 + 1, 8)
"""Valid sizes for ``--call-graph dwarf,BYTES``. The kernel copies at most 64 KiB of a stack, in
whole words."""
_MIN_STORAGE_BYTES = 10e6
_BRACKETED_HOST = re.compile(r"\[(?P<host>[^\[\]]*)\](?::(?P<port>[0-9]{1,5}))?")
_PORT = re.compile(r"[0-9]{1,5}")
_QUANTITY = re.compile(
    r"\s*(?P<number>[-+]?(?:[0-9][0-9_]{0,24}(?:\.[0-9]{0,24})?|\.[0-9]{1,24})"
    r"(?:[eE][-+]?[0-9]{1,2})?)\s?(?P<unit>[^\W\d_]+|%|)\s*"
)
_THOUSANDS = re.compile(r"[1-9][0-9]{0,2}(?:,[0-9]{3})+")
_TIME_OFFSET = re.compile(r"(?:(?:(\d{1,4}):)?(\d{1,2}):)?(\d{1,9}(?:\.\d{1,9})?)")
_COMPARISON = re.compile(
    r"(?P<metric>.+?)\s*(?P<operator>[<>])\s*(?P<number>[-+]?[0-9.]+)\s*(?P<unit>.*)"
)


class InvalidValue(ValueError, argparse.ArgumentTypeError):
    """A ValueError whose message argparse displays, unlike that of a plain ValueError."""


def integer(low: int, high: int, units: Units = COUNTS, step: int = 1) -> Callable[[str], int]:
    """Return a parser for multiples of ``step`` in the inclusive range, such as 8, 1k or 10,000."""

    def parse(text: str) -> int:
        digits = text.replace(",", "") if _THOUSANDS.fullmatch(text) else text
        value = _bounded(digits, low, high, units)
        if value % step:
            raise InvalidValue(
                "must be a whole number" if step == 1 else f"must be a multiple of {step}"
            )
        return int(value)

    return parse


def number(low: float, high: float, units: Units = COUNTS) -> Callable[[str], float]:
    """Return a parser for a number in the inclusive range, which may have one of ``units``."""
    return lambda text: float(_bounded(text, low, high, units))


def seconds(low: float, high: float) -> Callable[[str], float]:
    """Return a parser for a time in the inclusive range: seconds, or ``40ms``, ``1min`` etc."""
    return number(low, high, UNIT_SECONDS)


def _bounded(text: str, low: float, high: float, units: Units) -> Decimal:
    match = _QUANTITY.fullmatch(text)
    if match is None:
        raise InvalidValue("must be a number")
    value, unit = Decimal(match["number"]), match["unit"]
    if unit:
        if unit not in units:
            raise InvalidValue(f"must be a number, alone or with a unit ({', '.join(units)})")
        value *= Decimal(str(units[unit]))
    if not Decimal(str(low)) <= value <= Decimal(str(high)):
        bounds = f"must be from {_bound_text(low)} to {_bound_text(high)}"
        raise InvalidValue(f"{bounds} {units.name}".rstrip() if unit else bounds)
    return value


def _bound_text(bound: float) -> str:
    return f"{bound:,}".removesuffix(".0")


def choice(*names: str) -> Callable[[str], str]:
    """Return a parser that accepts only these names."""

    def parse(text: str) -> str:
        if text not in names:
            raise InvalidValue(f"must be one of {', '.join(names)}")
        return text

    return parse


TRACE_VIEWS = ("syscalls", "locks", "disk", "memory")


def trace_views(text: str) -> tuple[str, ...]:
    """Parse a list of `TRACE_VIEWS`, which may be empty. ``all`` stands for each of them."""
    names = set(map(choice(*TRACE_VIEWS, "all"), text.replace(",", " ").split()))
    return tuple(name for name in TRACE_VIEWS if name in names or "all" in names)


def boolean(text: str) -> bool:
    """Parse the usual spellings of true and false. An empty string is false."""
    if text.lower() in {"1", "true", "yes", "on"}:
        return True
    if text.lower() in {"0", "false", "no", "off", ""}:
        return False
    raise InvalidValue("must be true or false")


def non_empty(text: str) -> str:
    """Accept any string that is not blank."""
    if not text.strip():
        raise InvalidValue("must not be empty")
    return text


def names(text: str) -> str:
    """Accept one name, or several with commas between them."""
    non_empty(text.replace(",", ""))
    return text


def regex(text: str) -> str:
    """Check that the string is a regular expression, and return it uncompiled."""
    try:
        UserPattern(text)
    except PatternError as error:
        raise InvalidValue(f"must be a regular expression: {error}") from None
    return non_empty(text)


def node_count(text: str) -> int:
    """Parse the size of a cluster."""
    count = integer(1, 9)(text)
    if count % 2 == 0:
        raise InvalidValue("must be odd (1, 3, 5, 7, 9): an even number adds no fault tolerance")
    return count


def mix(text: str) -> tuple[int, int]:
    """Parse ``READ:WRITE`` into the two weights."""
    try:
        reads, writes = (int(part) for part in text.split(":"))
    except ValueError:
        raise InvalidValue("must be READ:WRITE, for example 80:20") from None
    if min(reads, writes) < 0 or reads + writes == 0:
        raise InvalidValue("must be two non-negative numbers that are not both 0")
    return reads, writes


def processes(text: str) -> tuple[int | str, ...]:
    """Parse comma-separated PIDs, names and [HOST]:PORTs, dropping duplicates.

    PIDs may also have white space between them, as pidof and pgrep print them.
    """
    parts = []
    for item in text.split(","):
        words = item.split()
        parts += words if all(map(str.isdecimal, words)) else [item.strip()]
    if not parts:
        raise InvalidValue("must be PIDs, names or ports, such as 4211, nginx or :6379")
    return tuple(dict.fromkeys(map(_process, parts)))


def _process(text: str) -> int | str:
    if re.fullmatch("[-+]?[0-9]+", text):
        if int(text) < 1:
            raise InvalidValue("must be PIDs of 1 or more, such as 4211 or 4211,4212")
        return int(text)
    if "/" in text:
        raise InvalidValue("must be PIDs, names or ports; put a command to start after --")
    _, colon, port = text.rpartition(":")
    is_port = colon and (text.startswith(":") or port.isdigit())
    if is_port and not (_PORT.fullmatch(port) and 1 <= int(port) <= MAX_PORT):
        raise InvalidValue(f"must have a port from 1 to {MAX_PORT}, such as :6379")
    return text


def user_path(text: str) -> Path:
    """Parse a path. No shell has expanded the ``~`` in a settings file, or after ``--option=``."""
    if "\0" in text:
        raise InvalidValue("must be a path")
    return Path(os.path.expanduser(text))  # noqa: PTH111 - Path.expanduser refuses "~draft.svg"


def data_directory(text: str, base: Path = Path()) -> Path:
    """Parse the directory of a store's data. A relative path starts at ``base``.

    If the same text, taken literally from the working directory, leads to other data, it is
    refused: the store would start without that data.
    """
    directory, literal = base / user_path(text), Path(text)
    if os.path.realpath(directory) != os.path.realpath(literal) and any(
        any(literal.glob(pattern)) for pattern in STORE_FILE_PATTERNS
    ):
        raise InvalidValue(
            f"means {directory.absolute()}, but there is a store in {literal.absolute()}: move "
            "that store, or give the absolute path of the directory that you want"
        )
    return directory


def recording_path(text: str) -> Path:
    """Parse a new recording's path, which must end in .kvtop unless it is a device or pipe."""
    path = user_path(text)
    is_special_file = path.exists() and not path.is_file()
    if path.suffix != ".kvtop" and not is_special_file:
        raise InvalidValue(f"must end in .kvtop, for example {path.stem or 'out'}.kvtop")
    return path


class Endpoint(NamedTuple):
    """The address of a cluster member's HTTP status pages."""

    scheme: str
    """Either "http" or "https", or empty if the user gave none."""
    host: str
    port: int


def endpoints(text: str) -> tuple[Endpoint, ...]:
    """Parse ``[https://]HOST:PORT,...``, dropping duplicates."""
    parts = [part.strip() for part in text.split(",")]
    addresses = {endpoint[1:]: endpoint for endpoint in map(_endpoint, filter(None, parts))}
    if not addresses:
        raise InvalidValue("must be HOST:PORT,..., for example 10.0.0.1:2379")
    return tuple(addresses.values())


def _endpoint(text: str) -> Endpoint:
    scheme, _, address = text.removesuffix("/").rpartition("://")
    host, _, port = address.rpartition(":")
    if "@" in address:
        raise InvalidValue("must be HOST:PORT,... without a user or password")
    if "/" in address or not host or scheme not in ("", "http", "https"):
        raise InvalidValue("must be HOST:PORT,..., for example https://10.0.0.1:2379")
    if not _is_port(port):
        raise InvalidValue(f"must be HOST:PORT,... with ports from 1 to {MAX_PORT}")
    return Endpoint(scheme, host.strip("[]"), int(port))


def _is_port(text: str) -> bool:
    return _PORT.fullmatch(text) is not None and 1 <= int(text) <= MAX_PORT


def cluster(text: str) -> str:
    """Accept the name of a built-in store, or the path of a store description."""
    if text not in DESCRIBED_STORES and not text.endswith(".toml"):
        raise InvalidValue(
            "must be raft, etcd, consul, vault or a FILE.toml that describes your own store"
        )
    return text


def call_graph(text: str) -> str:
    """Accept "auto" or a value of ``perf record --call-graph``."""
    if text in CALL_GRAPH_MODES:
        return text
    mode, _, stack_size = text.partition(",")
    if mode == "dwarf" and stack_size.isdecimal() and int(stack_size) in _DWARF_STACK_SIZES:
        return text
    raise InvalidValue(f"must be one of {', '.join(CALL_GRAPH_MODES)}, or dwarf,BYTES (8 to 65528)")


class Inequality(NamedTuple):
    """A parsed condition such as ``p99>50ms``."""

    metric: str
    above: bool
    limit: float
    unit: str


def parse_comparison(text: str) -> Inequality:
    """Parse ``METRIC>NUMBER UNIT`` or ``METRIC<NUMBER UNIT``. The caller checks metric and unit."""
    match = _COMPARISON.fullmatch(text.strip())
    if match is None:
        raise InvalidValue(f"{text!r} is not a condition")
    try:
        limit = float(match["number"])
    except ValueError:
        raise InvalidValue(f"{match['number']!r} in {text!r} is not a number") from None
    if not isfinite(limit):
        raise InvalidValue(f"the limit in {text!r} is too large")
    above = match["operator"] == ">"
    return Inequality(match["metric"].strip(), above, limit, match["unit"].strip())


def duration(text: str) -> float:
    """Parse a duration such as ``90s``, ``12h`` or ``7d`` into seconds."""
    return _quantity(text, UNIT_SECONDS, "12h or 7d")


def storage_size(text: str) -> float:
    """Parse the disk space for recordings, such as ``500MB``, into bytes."""
    size = _quantity(text, UNIT_BYTES, "500MB or 5GB")
    if size < _MIN_STORAGE_BYTES:
        raise InvalidValue("must be at least 10MB")
    return size


def _quantity(text: str, units: Units, example: str) -> float:
    match = _QUANTITY.fullmatch(text)
    if match is None or match["unit"] not in units or match["number"].startswith("-"):
        raise InvalidValue(f"must be a number with its unit, as in {example}")
    return float(Decimal(match["number"])) * units[match["unit"]]


def time_offset(text: str) -> float:
    """Parse a position in a recording (seconds, ``2min``, ``M:SS`` or ``H:MM:SS``) into seconds."""
    match = _TIME_OFFSET.fullmatch(text)
    if match is None:
        try:
            return duration(text)
        except InvalidValue:
            raise InvalidValue("must be seconds, M:SS or H:MM:SS") from None
    hours, minutes, seconds = match.groups("0")
    return 3600 * int(hours) + 60 * int(minutes) + float(seconds)


TimeOfDay = Callable[[float], float]
"""A function that resolves a parsed time of day, such as 03:12. Given the end of a recording, it
returns the last time before then that the clock showed 03:12. Both are Unix times.
"""


def time_of_day(text: str) -> TimeOfDay:
    """Parse a local time: ``03:12``, ``03:12:40`` or ``2026-12-20 03:12``."""
    has_date = len(text) > len("00:00:00")
    try:
        if has_date:
            timestamp = datetime.fromisoformat(text).timestamp()
            return lambda recording_end: timestamp
        wanted = time.fromisoformat(text)
    except ValueError:
        raise InvalidValue("must be HH:MM, or YYYY-MM-DD HH:MM") from None

    def last_occurrence(recording_end: float) -> float:
        end = datetime.fromtimestamp(recording_end, wanted.tzinfo)
        occurrence = datetime.combine(end, wanted)
        if occurrence > end:
            occurrence -= timedelta(days=1)
        return occurrence.timestamp()

    return last_occurrence


def _split_port(location: str) -> tuple[str, str | None]:
    if match := _BRACKETED_HOST.fullmatch(location):
        return match["host"], match["port"]
    if location.count(":") == 1:
        host, _, port = location.partition(":")
        return host, port
    return location, None


class ListenAddress(NamedTuple):
    """The IP address and port on which a server listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return address_text(self.host, self.port)


def listen_address(text: str) -> ListenAddress:
    """Parse ``[ADDRESS:]PORT``. The default is loopback, and IPv6 needs brackets."""
    host, port = _split_port(text) if ":" in text else ("127.0.0.1", text)
    if port is None or not _is_port(port):
        raise InvalidValue(f"must be a port from 1 to {MAX_PORT}, as in 9464 or 10.0.0.7:9464")
    try:
        return ListenAddress(str(ip_address(host)), int(port))
    except ValueError:
        raise InvalidValue("must have an IP address before the colon; 0.0.0.0 means all") from None
