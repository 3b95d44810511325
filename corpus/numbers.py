"""Checks the numbers in a finding against its outline, and against the program's own timings."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

TOLERANCE_POINTS = 10
"""The percentage points by which a share may differ from the program's own timing. This is over
four standard errors at 500 samples."""
MAX_FACTOR = 2
"""The factor by which kvtop's latency may differ from the load generator's, which also measures
while kvtop starts and exits."""
CLIENT_SECONDS = 0.002
"""The time that the load generator's own work may add to the latencies that it measures."""
ROUNDING = 1.05
"""The factor allowed for rounding, because kvtop quotes two significant digits."""

_DURATION = r"([\d.,]+) (µs|ms|s|min)\b"
_SECONDS_PER_UNIT = {"µs": 1e-6, "ms": 1e-3, "s": 1, "min": 60}
_LATENCY = re.compile(rf"^(?:[A-Z]+ (/\S*)|.*?) takes? {_DURATION}( \(p99\))?")
_PERCENTILE = re.compile(rf"\b(p50|p99) {_DURATION}")
_SLOWEST = re.compile(rf"slowest request took {_DURATION}")
_RUN_TIME = re.compile(rf" took {_DURATION}")
_SHARE = re.compile(r"(\d+)% (?:of (?:its |the )?CPU time|on CPU)")
_CLAIM = re.compile(
    r"(?:takes?|took) [^:]*: (?:\d+% waiting for a CPU, )?(?:\d+% queued, )?([\d.]+)(%| ms| s)"
    r"|([\d.]+)(%) of CPU time"
)
"""Matches the time or percentage that a headline attributes to its cause."""
_VARIABLE = re.compile(r"\{\w+\}|\d+")

Clocks = dict[str, Any]
"""The timings that a program or its clients measured, as stored in NAME.clocks.json."""


def wrong_numbers(
    statement: dict[str, Any], clocks: Clocks, command: dict[str, Any] | None
) -> Iterator[str]:
    """Yield a sentence for each number in a finding that disagrees with the measured timings.

    ``command`` is what wait4(2) reported, if kvtop ran a command.
    """
    if routes := clocks.get("routes"):
        yield from _wrong_latencies(statement, routes)
    if cpu_percent := clocks.get("cpu_percent"):
        yield from _wrong_share(statement["headline"], cpu_percent)
    if command is not None:
        yield from _wrong_run_times(statement, command["wall_seconds"])


def wrong_row(statement: dict[str, Any]) -> Iterator[str]:
    """Yield an error if a headline blames a function for more time than its outline rows have.

    An enclosing row does not count, even if the headline says "mostly".
    """
    headline, function = statement["headline"].split("; ")[0], statement["function"]
    claim = _CLAIM.search(headline)
    if claim is None or not function:
        return
    if "CPU time" in claim[0] and any(row["seconds"] for row in statement["outline"]):
        return  # A cluster's outline divides a request's latency, not the CPU time.
    if " while the worker is " in headline:
        return  # The function is the worker's, but its rows describe the requests' own calls.
    number, unit = filter(None, claim.groups())
    if unit == "%":  # The percentage may have been rounded up.
        claimed, column = (float(number) - 0.5) / 100, "share"
    else:
        claimed, column = _seconds(number, unit.strip()), "seconds"
    rows = list(_outermost_rows_of(function, statement["outline"]))
    if rows and claimed > ROUNDING * sum(row[column] for row in rows):
        yield f"the rows of {function} have less: {statement['text']}"


def _outermost_rows_of(function: str, outline: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    name, found_at_depth = re.compile(rf"(?<!\w){re.escape(function)}(?!\w)"), None
    for row in outline:
        if found_at_depth is not None and row["depth"] > found_at_depth:
            continue
        found_at_depth = None
        if row["function"] == function or name.search(row["text"]):
            found_at_depth = row["depth"]
            yield row


def _wrong_latencies(statement: dict[str, Any], routes: dict[str, Any]) -> Iterator[str]:
    headline = statement["headline"]
    if quoted := _LATENCY.search(headline):
        path, seconds = quoted[1], _seconds(quoted[2], quoted[3])
        own = [routes[name] for name in routes if path and _same_path(name, path)]
        # The 99th percentile of all requests may be the median of a rare route.
        lowest = "p99_ms" if quoted[4] and own else "p50_ms"
        highest = "p99_ms" if quoted[4] else "p50_ms"
        measured = own or list(routes.values())
        yield from _outside(headline, seconds, measured, lowest, highest)
    for name, *duration in _PERCENTILE.findall(headline):
        measured = list(routes.values())
        yield from _outside(headline, _seconds(*duration), measured, "p50_ms", f"{name}_ms")
    for duration in _SLOWEST.findall(headline):
        measured = list(routes.values())
        yield from _outside(headline, _seconds(*duration), measured, "p99_ms", "p99_ms")


def _outside(
    headline: str, seconds: float, routes: list[dict[str, float]], lowest: str, highest: str
) -> Iterator[str]:
    low = min(route[lowest] for route in routes) / 1000
    high = max(route[highest] for route in routes) / 1000
    if not (low - CLIENT_SECONDS) / MAX_FACTOR <= seconds <= high * MAX_FACTOR:
        yield f"the load measured {1000 * low:g} to {1000 * high:g} ms: {headline}"


def _same_path(of_load: str, of_kvtop: str) -> bool:
    path = re.split(r"[?@]", of_load)[0]
    return _VARIABLE.sub("*", path) == _VARIABLE.sub("*", of_kvtop)


def _wrong_share(headline: str, cpu_percent: dict[str, float]) -> Iterator[str]:
    quoted = _SHARE.search(headline)
    named = [cpu_percent[name] for name in cpu_percent if re.search(rf"\b{name}\b", headline)]
    if quoted and named and abs(int(quoted[1]) - min(named)) > TOLERANCE_POINTS:
        yield f"the program measured {min(named):.0f}%: {headline}"


def _wrong_run_times(statement: dict[str, Any], wall_seconds: float) -> Iterator[str]:
    headline = statement["headline"]
    took = _RUN_TIME.search(headline)
    if took is None:
        return
    if not wall_seconds / ROUNDING <= _seconds(*took.groups()) <= wall_seconds * ROUNDING:
        yield f"the command took {wall_seconds:.3g} s: {headline}"
    parts = [_seconds(*duration) for duration in re.findall(_DURATION, headline[took.end() :])]
    parts += [row["seconds"] or 0 for row in statement["outline"]]
    if max(parts, default=0) > wall_seconds * ROUNDING:
        yield f"a part is longer than the command's {wall_seconds:.3g} s: {statement['text']}"


def _seconds(number: str, unit: str) -> float:
    return float(number.replace(",", "")) * _SECONDS_PER_UNIT[unit]
