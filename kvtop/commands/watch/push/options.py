"""The options of ``kvtop watch`` that send its data to ClickHouse."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from kvtop.collectors.perf.events import single_events
from kvtop.config.settings import Config, UsageError
from kvtop.config.values import InvalidValue, duration, storage_size
from kvtop.model.events import event_name, is_cpu_time
lazy from kvtop.commands.watch.push.pusher import Pusher
lazy from kvtop.commands.watch.push.spool import Spool
lazy from kvtop.fleet.clickhouse.address import parse_destination
lazy from kvtop.fleet.clickhouse.client import PASSWORD_VARIABLE, Login

SPOOL_DIRECTORY = "spool"
_MIN_INTERVAL_SECONDS, _MAX_INTERVAL_SECONDS = 1, 300
"""The allowed range of ``--push-interval``. Timestamps have a resolution of one second, and samples
are kept for only ten minutes."""


def add_push_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments that `pushing` reads."""
    add = parser.add_argument
    add(
        "--push",
        metavar="URL",
        help="also send profiles, requests and incidents to clickhouse://HOST/DB?service=NAME",
    )
    add(
        "--push-interval",
        type=_interval,
        default="60s",
        metavar="TIME",
        help="time resolution of the pushed data (default: %(default)s)",
    )
    add(
        "--spool-size",
        type=storage_size,
        default="200MB",
        metavar="SIZE",
        help="disk space for data that waits for ClickHouse (default: %(default)s)",
    )


def _interval(text: str) -> float:
    seconds = duration(text)
    if not _MIN_INTERVAL_SECONDS <= seconds <= _MAX_INTERVAL_SECONDS:
        raise InvalidValue(f"must be from {_MIN_INTERVAL_SECONDS}s to {_MAX_INTERVAL_SECONDS}s")
    return seconds


@contextmanager
def pushing(
    arguments: argparse.Namespace, config: Config, directory: Path, notify: Callable[[str], None]
) -> Iterator[Pusher | None]:
    """Yield a running pusher, or None without ``--push``. Raises UsageError for bad options."""
    if arguments.push is None:
        yield None
        return
    destination = parse_destination(arguments.push)
    _reject_unpushable(config)
    credentials = Login.from_environment()
    os.environ.pop(PASSWORD_VARIABLE, None)  # A watched command must not inherit it.
    spool = Spool(directory / SPOOL_DIRECTORY, arguments.spool_size)
    pusher = Pusher(destination, credentials, spool, arguments.push_interval, notify)
    pusher.start()
    try:
        yield pusher
    finally:
        pusher.close()


def _reject_unpushable(config: Config) -> None:
    events = single_events(config.event or "")
    if events and not is_cpu_time(event_name(events[0])):
        raise UsageError("--push stores CPU time, which that event does not measure; omit --event.")
