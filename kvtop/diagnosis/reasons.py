"""Tells whether a verdict may be out of date, for a small part of the cost of the rules.

A false alarm costs one run of the rules, and a missed one delays a finding. So every limit here is
below those of the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import isclose, sqrt
from statistics import fmean

from kvtop.analysis.function_tables import CpuFunctions
from kvtop.analysis.requests.routes import Traffic
from kvtop.analysis.wall_time.slices import Slice, seconds_by
from kvtop.diagnosis.snapshot import MIN_RELEVANT_SHARE
from kvtop.model.events import ProcessActivity, ThreadState
from kvtop.model.profile.frames import Frame
from kvtop.model.state.run_state import RunState

MIN_MOVE_OF_SHARE = 0.1
"""A row of perf top that moves by less seldom changes which function is blamed, or for what."""
_STANDARD_ERRORS_OF_MOVE = 3.0
"""With few samples, a row moves by chance. Fewer than one check in 300 finds it this far off."""

# Each of these is at most half of what a rule reports.
_MIN_BYTES_PER_SECOND = 0.5e6
_MIN_FILES_OR_THREADS_PER_SECOND = 1.0
_MIN_SHARE_OF_FILE_LIMIT = 0.5
_MIN_STOLEN_CORES = 0.05
_MIN_SWAP_INS_PER_SECOND = 50.0
_MIN_RETRANSMITS_PER_SECOND = 1.5
_MIN_SHARE_OF_POLLS_WITH_BACKLOG = 0.1

ThreadsByRow = dict[tuple[ThreadState, Frame | None], float]
"""The mean number of threads on a CPU, and of those in each kind of wait of each function."""


def have_functions_moved(before: CpuFunctions, now: CpuFunctions) -> bool:
    """Return whether the share of a function in perf top has moved, and not by chance."""
    old_samples, new_samples = before.profile.total, now.profile.total
    if not old_samples or not new_samples:
        return old_samples != new_samples
    old = {row.frame: row.self_share for row in before.functions}
    new = {row.frame: row.self_share for row in now.functions}
    for frame in old.keys() | new.keys():
        old_share, new_share = old.get(frame, 0.0), new.get(frame, 0.0)
        if (move := abs(new_share - old_share)) >= MIN_MOVE_OF_SHARE:
            share = (old_share + new_share) / 2
            standard_error = sqrt(share * (1 - share) * (1 / old_samples + 1 / new_samples))
            if move >= _STANDARD_ERRORS_OF_MOVE * standard_error:
                return True
    return False


def threads_by_row(slices: Iterable[Slice], seconds: float) -> ThreadsByRow:
    """Add up the active time of slices that were measured for ``seconds``."""
    rows = seconds_by((piece for piece in slices if piece.state.is_active), _row_of)
    return {row: total / seconds for row, total in rows.items()} if seconds else {}


def _row_of(piece: Slice) -> tuple[ThreadState, Frame | None]:
    frame = piece.traits.function
    is_wait = piece.state not in (ThreadState.ON_CPU, ThreadState.RUNNABLE)
    return piece.state, frame.function if frame is not None and is_wait else None


def have_threads_moved(before: ThreadsByRow, now: ThreadsByRow) -> bool:
    """Return whether a row of waits, or the time on a CPU, has moved."""
    active_threads = max(sum(before.values()), sum(now.values()))
    min_move = max(MIN_MOVE_OF_SHARE * active_threads, MIN_RELEVANT_SHARE)
    return any(abs(now.get(row, 0.0) - before.get(row, 0.0)) >= min_move for row in before | now)


def has_traffic_moved(before: Traffic | None, now: Traffic | None) -> bool:
    """Return whether the rate or the latencies are no longer those that the rules saw."""
    if before is None or now is None:
        return before is not now
    old, new = before.total, now.total
    pairs = (old.rate, new.rate), (old.p50, new.p50), (old.p99, new.p99)
    return not all(isclose(a or 0.0, b or 0.0, rel_tol=MIN_MOVE_OF_SHARE) for a, b in pairs)


def do_clients_suffer(state: RunState, traffic: Traffic | None, start: float, end: float) -> bool:
    """Return whether requests were slow, failed or waited in a socket during a time range."""
    if traffic is not None:
        total = traffic.total
        if total.errors or (total.max or 0.0) >= traffic.slow_seconds:
            return True
    return any(map(_do_sockets_wait, _readings_by_process(state, start, end)))


def _do_sockets_wait(readings: Sequence[ProcessActivity]) -> bool:
    polls = sum(each.inbound.polls for each in readings)
    polls_with_backlog = sum(each.inbound.polls_with_backlog for each in readings)
    return polls_with_backlog > _MIN_SHARE_OF_POLLS_WITH_BACKLOG * polls or any(
        each.inbound.slow_clients
        or each.inbound.slow_latency
        or each.nagle_delays
        or each.outbound.unresponsive_server
        for each in readings
    )


def is_host_short(state: RunState, start: float, end: float) -> bool:
    """Return whether the host lost CPU time or packets, or swapped, during a time range."""
    readings = [each for each in state.activity.machine if start <= each.time <= end]
    if not readings:
        return False
    return (
        fmean(each.steal_cores for each in readings) >= _MIN_STOLEN_CORES
        or fmean(each.swap_in_rate for each in readings) >= _MIN_SWAP_INS_PER_SECOND
        or fmean(each.retransmit_rate for each in readings) >= _MIN_RETRANSMITS_PER_SECOND
    )


def is_process_short(state: RunState, start: float, end: float) -> bool:
    """Return whether a process was at a limit during a time range, or heading for one."""
    return any(
        _has_grown(readings) or any(map(_is_at_limit, readings))
        for readings in _readings_by_process(state, start, end)
    )


def _has_grown(readings: Sequence[ProcessActivity]) -> bool:
    first, last = readings[0], readings[-1]

    def grows(amount: Callable[[ProcessActivity], float], per_second: float) -> bool:
        return amount(last) - amount(first) > per_second * (last.time - first.time)

    return (
        grows(lambda each: each.memory.rss, _MIN_BYTES_PER_SECOND)
        or grows(lambda each: each.thread_count, _MIN_FILES_OR_THREADS_PER_SECOND)
        or grows(lambda each: each.io.open_files or 0, _MIN_FILES_OR_THREADS_PER_SECOND)
    )


def _is_at_limit(reading: ProcessActivity) -> bool:
    files, max_files = reading.io.open_files or 0, reading.io.max_open_files
    return bool(
        reading.cpu.throttled_seconds
        or (reading.memory.reached_limit and reading.memory.major_faults)
        or reading.inbound.dropped_connections
        or (max_files and files >= _MIN_SHARE_OF_FILE_LIMIT * max_files)
    )


def _readings_by_process(state: RunState, start: float, end: float) -> list[list[ProcessActivity]]:
    histories = state.activity.processes.values()
    selected = ([each for each in history if start <= each.time <= end] for history in histories)
    return list(filter(None, selected))
