"""Measures how much of its throughput Datasette keeps under kvtop's dashboard and under perf top.

wrk saturates the server with requests for one page. Watched and unwatched periods alternate, and
each watched period is compared with its two neighbors, because the machine's speed drifts.
"""

from __future__ import annotations

import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import fmean, median

from benchmarks.peers.dashboards import UNTIL_STOPPED_SECONDS, Period
from benchmarks.peers.rows import Quantity, compare
from benchmarks.tables import Line
from benchmarks.targets import running, wait_for_listener
from benchmarks.terminal_run import KVTOP, TerminalRun
from kvtop.workload.supervisor.plan import free_ports

_PAGES = {"one row as JSON": "/shop/items/7.json", "a table as HTML": "/shop/items"}
_KEPT = Quantity("throughput kept", "{:.0%}")
_ROWS = 20_000
_SECONDS_UNWATCHED = 4.0
_COUNT_RESPONSES = """
function init(arguments) file = io.open(arguments[1], "a"); file:setvbuf("no") end
function response(status) if status == 200 then file:write("x") end end
"""
"""A script for wrk, which appends a byte to a file for each response."""


def datasette_under_wrk(period: Period, rounds: int) -> Iterator[Line]:
    """Yield a row for a fast page and one for a slow page."""
    for name, page in _PAGES.items():
        with _busy_datasette(page) as (pid, responses):
            watchers = [*KVTOP, str(pid)], ["perf", "top", "-g", "-F", "99", "-p", str(pid)]
            kept = _shares_kept([*watchers] * rounds, responses, period)
        ours, theirs = median(kept[0::2]), median(kept[1::2])
        yield compare(f"dashboard of Datasette, {name}", [_KEPT], [ours], "perf top", [theirs])


def _shares_kept(
    watchers: Sequence[Sequence[str]], responses: Callable[[], int], period: Period
) -> list[float]:
    def throughput(seconds: float, wait: Callable[[float], None] = time.sleep) -> float:
        count, started_at = responses(), time.monotonic()
        wait(seconds)
        return (responses() - count) / (time.monotonic() - started_at)

    shares, after = [], throughput(_SECONDS_UNWATCHED)
    for command in watchers:
        with TerminalRun(command) as run:
            run.read(period.settle_seconds)
            watched = throughput(period.seconds, run.read)
        before, after = after, throughput(_SECONDS_UNWATCHED)
        shares.append(watched / fmean((before, after)))
    return shares


@contextmanager
def _busy_datasette(page: str) -> Iterator[tuple[int, Callable[[], int]]]:
    """Yield the PID of a saturated Datasette, and a function that counts its responses so far."""
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as directory:
        database, script, counter = (Path(directory, name) for name in ("shop.db", "wrk.lua", "n"))
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute("create table items(id integer primary key, name, price, kind)")
            rows = ((number, f"item {number}", number / 3, number % 12) for number in range(_ROWS))
            connection.executemany("insert into items values(?, ?, ?, ?)", rows)
        script.write_text(_COUNT_RESPONSES)
        counter.touch()
        wrk = f"wrk -t1 -c8 -d{UNTIL_STOPPED_SECONDS}s --timeout 20s -s".split()
        with running(["datasette", str(database), "--port", str(port)], hides_errors=True) as pid:
            wait_for_listener(port)
            with running([*wrk, str(script), f"http://127.0.0.1:{port}{page}", "--", str(counter)]):
                time.sleep(1)  # The first requests compile templates.
                yield pid, lambda: counter.stat().st_size
