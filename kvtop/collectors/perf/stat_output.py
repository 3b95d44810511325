"""Turns the output of ``perf stat -I`` into `CounterReading`s.

The CSV output is parsed instead of ``-j``, because perf has had JSON output only since 6.0.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from math import inf

from msgspec import Struct

from kvtop.collectors.perf.errors import NO_EVENT
from kvtop.linux.procfs import EVERY_PID
from kvtop.model.events import CounterReading, parse_event
from kvtop.model.events.perf_names import KERNEL_EVENTS, counter_name
from kvtop.util.sanitize import safe_text

SEPARATOR = ";"
_TIME = re.compile(r"[0-9]{1,10}\.[0-9]{1,9}")
_NUMBER = re.compile(r"[0-9]{1,20}(\.[0-9]{1,9})?")
_SHARE_STEP = 0.01
"""The resolution of `StatLine.running`, which perf 6.1 rounds down to a whole percent."""
_MAX_LINE_LENGTH = 1 << 16
_MILLISECONDS_BY_UNIT = {"sec": 1e3, "msec": 1.0, "usec": 1e-3, "nsec": 1e-6, "ns": 1e-6, "": 1e-6}
"""Factors that convert a clock event's count to milliseconds, by unit. A count without a unit, as
in perf 6.17, is in nanoseconds.
"""


class StatLine(Struct, frozen=True):
    """One line of ``perf stat -I MS -x ';'``. ``time`` is in seconds since perf started."""

    time: float
    event: str
    value: float | None
    unit: str
    supported: bool
    running: float
    """The share of the interval in which the counter was scheduled. perf has scaled ``value`` up to
    the whole interval."""
    running_ns: float
    core_pmu: str
    """The core type's PMU on a hybrid CPU, or '' if the line covers all cores."""


def stat_command(events: Iterable[str], pids: Sequence[int]) -> list[str]:
    """Return the ``perf stat`` command that prints CSV on its standard output."""
    target = ["-a"] if EVERY_PID in pids else ["-p", ",".join(map(str, pids))]
    return ["perf", "stat", "-x", SEPARATOR, "--log-fd", "1", "-e", ",".join(events), *target]


def parse_line(line: str) -> StatLine | None:
    """Parse a line such as ``0.5006;475.50;msec;task-clock;475499204;100.00``, or return None."""
    parts = line.strip().split(SEPARATOR)
    if len(parts) < 4 or not _TIME.fullmatch(parts[0].strip()):
        return None
    raw, unit, name = parts[1].strip(), parts[2].strip(), parts[3].strip()
    if not name or (event := parse_event(name)).base == NO_EVENT:
        return None
    value: float | None = None
    if _NUMBER.fullmatch(raw):
        value = float(raw)
    elif raw not in ("<not counted>", "<not supported>"):
        return None
    running_ns, percent = (text.strip() for text in (*parts, "", "")[4:6])
    supported = raw != "<not supported>"
    if raw == "<not counted>" and percent == "100.00":
        value = 0.0  # The process did not run at all, so the counter missed nothing.
    if value is not None and event.base.endswith("-clock") and unit in _MILLISECONDS_BY_UNIT:
        value, unit = value * _MILLISECONDS_BY_UNIT[unit], "msec"
    if event.scope == ":u" and event.base in KERNEL_EVENTS:
        value, supported = None, False
    return StatLine(
        float(parts[0]),
        safe_text(counter_name(name), 80),
        value,
        safe_text(unit, 20),
        supported,
        running=min(float(percent) / 100, 1.0) if _NUMBER.fullmatch(percent) else 1.0,
        running_ns=float(running_ns) if _NUMBER.fullmatch(running_ns) else 0.0,
        core_pmu=event.core_pmu,
    )


class StatParser:
    """Turns the output of one ``perf stat`` into readings with absolute times and intervals.

    On hybrid CPUs, perf prints one line per event and core type, and these lines are merged. The
    first interval's merged readings are delayed until the second interval, because the number of
    core types is not known before then.
    """

    def __init__(self, label: str, is_system_wide: bool = False) -> None:
        self._label = label
        self._add_up = _total_of_cpus if is_system_wide else _total_of_process
        self._began_at = inf
        """The monotonic time at which perf stat started, estimated from the line that arrived with
        the least delay."""
        self._unfinished = ""
        self._newest_line_time = 0.0
        self._interval = 0.0
        self._lines: dict[str, dict[str, StatLine]] = {}
        self._returned_events = 0
        self._kinds_by_event: dict[str, int] = {}
        """The number of lines (one per core type) that each event had in the previous interval. It
        tells when an event's lines are complete.
        """

    def feed(self, data: bytes, now: float) -> list[CounterReading]:
        """Parse output that arrived at ``now``, and return the readings that it completes."""
        *texts, self._unfinished = (self._unfinished + data.decode(errors="replace")).split("\n")
        if len(self._unfinished) > _MAX_LINE_LENGTH:
            self._unfinished = ""
        lines = [line for text in texts if (line := parse_line(text)) is not None]
        self._began_at = min([self._began_at, *(now - line.time for line in lines)])
        readings = []
        for line in lines:
            if line.time > self._newest_line_time:
                readings += self.end_interval()
                self._interval = line.time - self._newest_line_time
                self._newest_line_time = line.time
            if line.time == self._newest_line_time and self._interval > 0:
                self._lines.setdefault(line.event, {}).setdefault(line.core_pmu, line)
        return readings + self._take(takewhile(self._is_complete, self._waiting_events()))

    def end_interval(self) -> list[CounterReading]:
        """Return the readings that were waiting for further lines. Call this when perf exits."""
        readings = self._take(self._waiting_events())
        self._kinds_by_event = {event: len(lines) for event, lines in self._lines.items()}
        self._lines, self._returned_events = {}, 0
        return readings

    def _waiting_events(self) -> list[str]:
        return list(self._lines)[self._returned_events :]

    def _is_complete(self, event: str) -> bool:
        lines = self._lines[event]
        return "" in lines or len(lines) == self._kinds_by_event.get(event)

    def _take(self, events: Iterable[str]) -> list[CounterReading]:
        readings = [self._reading(self._lines[event]) for event in events]
        self._returned_events += len(readings)
        return readings

    def _reading(self, lines_by_pmu: Mapping[str, StatLine]) -> CounterReading:
        lines = [lines_by_pmu[""]] if "" in lines_by_pmu else list(lines_by_pmu.values())
        counted = [line for line in lines if line.value is not None]
        first = (counted or lines)[0]
        value, running = self._add_up(counted) if len(counted) > 1 else (first.value, first.running)
        return CounterReading(
            self._began_at + first.time,
            self._interval,
            self._label,
            first.event,
            value,
            first.unit,
            any(line.supported for line in lines),
            running,
        )


def parse_totals(output: bytes, is_system_wide: bool) -> list[CounterReading]:
    """Parse the whole output of a ``perf stat`` without ``-I``, whose lines have no time."""
    parser = StatParser("", is_system_wide)
    lines = (f"1.0{SEPARATOR}".encode() + line for line in output.splitlines(keepends=True))
    return [*parser.feed(b"".join(lines), 0.0), *parser.end_interval()]


def _total_of_cpus(kinds: Sequence[StatLine]) -> tuple[float, float]:
    """Return an event's system-wide count over all core types, and its lowest `StatLine.running`.

    Unlike in `_total_of_process`, the counts can simply be added, because each core type has its
    own CPUs, and perf scales a count only if it was multiplexed.
    """
    return sum(line.value or 0.0 for line in kinds), min(line.running for line in kinds)


def _total_of_process(kinds: Sequence[StatLine]) -> tuple[float, float]:
    """Return a process's event count over all core types, and the share of time it was counted.

    A counter stops while the process runs on another core type. perf mistakes that for multiplexing
    and scales each count up, which is undone here. The sum is scaled up only if the shares add up
    to less than 1.
    """
    all_running_ns = sum(line.running_ns for line in kinds) or 1.0
    count = running = 0.0
    for line in kinds:
        # Without multiplexing, the running times give a more precise share than the printed
        # percentage.
        share = min(max(line.running_ns / all_running_ns, line.running), line.running + _SHARE_STEP)
        count += (line.value or 0.0) * share
        running += share
    running = min(running, 1.0)
    return count / (running or 1.0), running
