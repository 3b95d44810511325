"""Parsers of options: each turns text into a value; its ValueError says what it must be."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from datetime import time as datetime_time
from pathlib import Path
from typing import NamedTuple

from kvtop.util.immutable import immutable

CALL_GRAPHS = ("auto", "fp", "dwarf", "lbr")
_HOST_OR_USER = re.compile(r"[A-Za-z0-9_.][A-Za-z0-9_.+%-]*")
"""The first character is no "-", because ssh would take that for an option."""
_IPV6 = re.compile(r"[0-9A-Fa-f:]*:[0-9A-Fa-f:.]*(%[A-Za-z0-9_.-]+)?")


class OutOfRange(ValueError, argparse.ArgumentTypeError):
    """argparse shows the text of this error; that of other ValueErrors it hides."""


def integer(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        value = int(text)
        if not low <= value <= high:
            raise OutOfRange(f"must be from {low:,} to {high:,}")
        return value

    return parse


def number(low: float, high: float) -> Callable[[str], float]:
    def parse(text: str) -> float:
        value = float(text)
        if not low <= value <= high:
            raise OutOfRange(f"must be from {low:,.10g} to {high:,.10g}")
        return value

    return parse


def odd_nodes(text: str) -> int:
    value = integer(1, 9)(text)
    if value % 2 == 0:
        raise ValueError("must be odd (1, 3, 5, 7, 9): an even number adds no fault tolerance")
    return value


def mix(text: str) -> tuple[int, int]:
    try:
        reads, writes = (int(part) for part in text.split(":"))
    except ValueError:
        raise OutOfRange("must be READ:WRITE, for example 80:20") from None
    if reads < 0 or writes < 0 or reads + writes == 0:
        raise OutOfRange("must be two shares of 0 or more that are not both 0")
    return reads, writes


def pids(text: str) -> tuple[int, ...]:
    try:
        pids = tuple(dict.fromkeys(int(part) for part in text.split(",") if part.strip()))
    except ValueError:
        raise ValueError(
            "must be process ids, as 4211; a command to start comes after --"
        ) from None
    if not pids or min(pids) < 1:
        raise ValueError("must be process ids of 1 or more, for example 4211 or 4211,4212")
    return pids


def recording(text: str) -> Path:
    path = Path(text)
    if path.suffix != ".kvtop" and not (path.exists() and not path.is_file()):
        raise ValueError(f"must end in .kvtop, for example {path.stem or 'out'}.kvtop")
    return path


def regex(text: str) -> str:
    try:
        re.compile(text)
    except re.error as error:
        raise ValueError(f"must be a regular expression: {error}") from None
    return name(text)


def name(text: str) -> str:
    if not text.strip():
        raise ValueError("must not be empty")
    return text


def endpoints(text: str) -> tuple[tuple[str, int], ...]:
    """``HOST:PORT,...`` without duplicates; ``http://`` before a host is ignored."""
    addresses: dict[tuple[str, int], None] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        address = part.removeprefix("http://").removesuffix("/")
        host, _, port = address.rpartition(":")
        if "@" in address:
            raise ValueError("must be HOST:PORT,... without a user or password")
        if "/" in address or not host or not re.fullmatch(r"[0-9]{1,5}", port):
            raise ValueError("must be HOST:PORT,... without TLS, for example 10.0.0.1:2379")
        addresses[host.strip("[]"), int(port)] = None
    if not addresses or not all(1 <= port <= 65535 for _, port in addresses):
        raise ValueError("must be HOST:PORT,... with ports of 1 to 65535")
    return tuple(addresses)


def words(text: str) -> tuple[str, ...]:
    try:
        words = tuple(shlex.split(text))
    except ValueError as error:
        raise ValueError(f"must be a command: {str(error).lower()}") from None
    if not words:
        raise ValueError("must be a command, for example 'ssh -i key'")
    return words


def cluster(text: str) -> str:
    if text not in ("raft", "etcd") and not text.endswith(".toml"):
        raise ValueError("must be raft, etcd or the FILE.toml of your own store")
    return text


def choice(*names: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in names:
            raise ValueError(f"must be one of {', '.join(names)}")
        return text

    return parse


def call_graph(text: str) -> str:
    mode, _, size = text.partition(",")
    sized = mode == "dwarf" and size.isdecimal() and 8 <= int(size) <= 65528 and not int(size) % 8
    if text not in CALL_GRAPHS and not sized:
        raise ValueError(f"must be one of {', '.join(CALL_GRAPHS)}, or dwarf,BYTES (8 to 65528)")
    return text


def switch(text: str) -> bool:
    if text.lower() in {"1", "true", "yes", "on"}:
        return True
    if text.lower() in {"0", "false", "no", "off", ""}:
        return False
    raise ValueError("must be true or false")


class FigureLimit(NamedTuple):
    figure: str
    above: bool
    limit: float
    unit: str


_COMPARISON = re.compile(
    r"(?P<figure>.+?)\s*(?P<sign>[<>])\s*(?P<number>[-+]?[0-9.]+)\s*(?P<unit>.*)"
)


def comparison(text: str) -> FigureLimit:
    """The condition of an option such as --fail-on: ``FIGURE>NUMBER UNIT`` or ``FIGURE<...``."""
    match = _COMPARISON.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is no condition")
    try:
        limit = float(match["number"])
    except ValueError:
        raise ValueError(f"{match['number']!r} in {text!r} is no number") from None
    return FigureLimit(match["figure"].strip(), match["sign"] == ">", limit, match["unit"].strip())


UNIT_SECONDS = {"us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
UNIT_BYTES = {"KB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12, "MiB": 2.0**20, "GiB": 2.0**30}
_MIN_BYTES_OF_RECORDING = 10e6


def _in_units(text: str, units: Mapping[str, float], example: str) -> float:
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([A-Za-zµ]+)", text)
    if match is None or match[2] not in units:
        raise argparse.ArgumentTypeError(f"must be a number with its unit, as in {example}")
    return float(match[1]) * units[match[2]]


def span(text: str) -> float:
    """A length of time: 90s, 12h, 7d."""
    return _in_units(text, UNIT_SECONDS, "12h or 7d")


def size(text: str) -> float:
    """Bytes for recordings: 500MB, 5GB."""
    byte_count = _in_units(text, UNIT_BYTES, "500MB or 5GB")
    if byte_count < _MIN_BYTES_OF_RECORDING:
        raise argparse.ArgumentTypeError("must be at least 10MB")
    return byte_count


def moment(text: str) -> float:
    match = re.fullmatch(r"(?:(?:(\d{1,4}):)?(\d{1,2}):)?(\d{1,9}(?:\.\d{1,9})?)", text)
    if match is None:
        raise argparse.ArgumentTypeError("must be seconds, M:SS or H:MM:SS")
    hours, minutes, seconds = match.groups("0")
    return 3600 * int(hours) + 60 * int(minutes) + float(seconds)


TimeOfDay = Callable[[float], float]
"""Takes the Unix time at which a recording ends; returns the last such time of day before it."""


def time_of_day(text: str) -> TimeOfDay:
    """Local time: 03:12, 03:12:40, or with a date as 2026-12-20 03:12."""
    try:
        if len(text) > len("00:00:00"):
            wall = datetime.fromisoformat(text).timestamp()
            return lambda newest: wall
        chosen_time = datetime_time.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError("must be HH:MM, or YYYY-MM-DD HH:MM") from None

    def last_before(newest: float) -> float:
        end = datetime.fromtimestamp(newest, chosen_time.tzinfo)
        on_that_day = datetime.combine(end, chosen_time)
        return (on_that_day if on_that_day <= end else on_that_day - timedelta(1)).timestamp()

    return last_before


@immutable
class Address:
    """``[user@]host[:port]``; what is None is left to ssh and its configuration."""

    host: str
    user: str | None = None
    port: int | None = None

    def __str__(self) -> str:
        return self.host if self.user is None else f"{self.user}@{self.host}"

    @classmethod
    def parse(cls, text: str) -> Address:
        """ValueError, in words that follow the option, for what is no such address.

        An IPv6 address with a port needs brackets: ``[::1]:2222``.
        """
        user, at, rest = text.rpartition("@")
        port = None
        if match := re.fullmatch(r"\[([^\[\]]*)\](?::([0-9]{1,5}))?", rest):
            host, number = match[1], match[2]
        elif rest.count(":") == 1:
            host, _, number = rest.partition(":")
        else:
            host, number = rest, None
        if number is not None:
            if not re.fullmatch(r"[0-9]{1,5}", number) or not 1 <= int(number) <= 65535:
                raise ValueError("must have a port of 1 to 65535 after the colon")
            port = int(number)
        pattern = _IPV6 if ":" in host else _HOST_OR_USER
        if not pattern.fullmatch(host) or (at and not _HOST_OR_USER.fullmatch(user)):
            raise ValueError("must be [user@]host[:port], for example root@db1 or db1:2222")
        return cls(host, user if at else None, port)


def hosts(text: str) -> tuple[Address, ...]:
    addresses = tuple(Address.parse(part.strip()) for part in text.split(","))
    if len(set(addresses)) < len(addresses):
        raise ValueError("must name each host once")
    return addresses


def names_of(hosts: Sequence[Address]) -> tuple[str, ...]:
    """The shortest names that differ: hosts, else with their users, else with ports as well."""
    names = tuple(address.host for address in hosts)
    if len(set(names)) < len(names):
        names = tuple(map(str, hosts))
    if len(set(names)) < len(names):
        ports = (f":{address.port}" if address.port else "" for address in hosts)
        names = tuple(name + port for name, port in zip(names, ports, strict=True))
    return names
