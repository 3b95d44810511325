"""Decides whether anybody waits for the program.

Every program has a hottest function. It is a problem only if clients wait for responses, if
somebody waits for a busy batch job to finish, or if a server has no capacity left.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import Enum

from kvtop.analysis.requests.routes import SLOW_SECONDS
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.slices import Slice, seconds_by
from kvtop.analysis.wall_time.thread_state import MIN_BUSY_SHARE
from kvtop.diagnosis.bottleneck import BLOCKING_STATES, Bottleneck
from kvtop.diagnosis.metrics import ProgramMetrics
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.model.events import KernelState, ThreadState

RELEASE_FACTOR = 0.5
"""Once a problem is shown, it stays until the measurements fall to this part of the thresholds."""
MAX_CPU_SECONDS_OF_CHEAP_REQUEST = 0.01
"""Above this, requests are CPU-bound, and the process's CPU use is its utilization."""


class Impact(Enum):
    """Who is affected by the program's speed."""

    CLIENTS_WAIT = "clients wait for slow responses"
    BATCH_JOB_BUSY = "a job or an event loop is held up"
    WORKERS_SATURATED = "a thread, process or lock is saturated"
    NONE = "nobody waits for this program"


class ImpactThresholds:
    """The limits from which on somebody is considered to wait for the program."""

    MIN_SLOW_CLIENT_SHARE = AtLeast(
        0.2, Unit.SHARE, "Healthy servers have slow responses too, but not a fifth of the time."
    )
    MIN_SLOW_CLIENT_SECONDS = AtLeast(
        3.0, Unit.SECONDS, "Sockets are polled, so one or two slow intervals may be chance."
    )
    MIN_JOB_BUSY_SHARE = AtLeast(
        MIN_BUSY_SHARE, Unit.SHARE, "A program that works less is a daemon with periodic tasks."
    )
    MIN_QUEUE_WORKER_BUSY_SHARE = AtLeast(
        2 * MIN_BUSY_SHARE,
        Unit.SHARE,
        "Jobs do not queue up for a worker that is free half the time.",
    )
    MIN_UTILIZATION = AtLeast(
        0.9, Unit.SHARE, "Queues grow quickly above this, even before responses are slow."
    )


def assess_impact(
    snapshot: Snapshot, hot_functions: Sequence[Bottleneck], was_problem: bool, checks: Evaluation
) -> Impact:
    """Return who waits for the program. ``was_problem`` lowers the thresholds."""
    factor = RELEASE_FACTOR if was_problem else 1.0
    if _clients_wait(snapshot, factor, checks):
        return Impact.CLIENTS_WAIT
    is_awaited_command = snapshot.ran_to_exit and not snapshot.program.is_server
    if is_awaited_command or _job_is_busy(snapshot, factor, checks):
        return Impact.BATCH_JOB_BUSY
    utilization = _highest_utilization(snapshot, hot_functions)
    if checks.passes(ImpactThresholds.MIN_UTILIZATION.scaled(factor), utilization):
        return Impact.WORKERS_SATURATED
    return Impact.NONE


def serves_quickly(snapshot: Snapshot) -> bool:
    """Return whether a server's requests were measured, and are quick however busy it is.

    A latency includes the time in the socket's queue, but a request that is never read has none.
    """
    slow_share = _slow_request_share(snapshot)
    if slow_share is None or not snapshot.has_measured_requests:
        return False
    has_backlog = any(process.unread_request_share for process in snapshot.program.processes)
    return not has_backlog and not ImpactThresholds.MIN_SLOW_CLIENT_SHARE.accepts(slow_share)


def busiest_thread_share(program: ProgramMetrics, slices: Iterable[Slice]) -> float:
    """Return the largest share of any one thread's wall time that these slices take."""
    processes = {process.pid: process for process in program.processes}
    shares = defaultdict[tuple[int, int], float](float)
    for piece in slices:
        process = processes[piece.pid]
        shares[piece.pid, piece.tid] += process.share_of_wall_time(
            process.threads[piece.tid], piece.seconds
        )
    return max(shares.values(), default=0.0)


def _clients_wait(snapshot: Snapshot, factor: float, checks: Evaluation) -> bool:
    threshold = ImpactThresholds.MIN_SLOW_CLIENT_SHARE.scaled(factor)
    slow_share = _slow_request_share(snapshot)
    if slow_share is not None and checks.passes(threshold, slow_share):
        return True
    if snapshot.has_measured_requests:
        # The tracer learns of a request only when the server reads it.
        return checks.passes(threshold, snapshot.program.unread_request_share)
    return _clients_seem_to_wait(snapshot.program, factor, checks)


def _slow_request_share(snapshot: Snapshot) -> float | None:
    """Return the seconds of slow requests per traced second; None if no latency was measured."""
    traffic = snapshot.traffic
    if traffic is None or traffic.total.max is None:
        return None
    return ratio(traffic.total.histogram.total_seconds(SLOW_SECONDS), traffic.traced_seconds)


def _clients_seem_to_wait(program: ProgramMetrics, factor: float, checks: Evaluation) -> bool:
    """Estimate from polls of the sockets."""
    # Shares are added up, because each of a server's processes may see only a few clients.
    share = sum(process.slow_request_share for process in program.processes)
    if not checks.passes(ImpactThresholds.MIN_SLOW_CLIENT_SHARE.scaled(factor), share):
        return False
    seconds = sum(process.slow_request_share * process.seconds for process in program.processes)
    return checks.passes(ImpactThresholds.MIN_SLOW_CLIENT_SECONDS.scaled(factor), seconds)


def _job_is_busy(snapshot: Snapshot, factor: float, checks: Evaluation) -> bool:
    program = snapshot.program
    critical = _critical_slices(snapshot)
    runnable = [piece for piece in critical if piece.state is ThreadState.RUNNABLE]
    working = [piece for piece in critical if piece.state is not ThreadState.RUNNABLE]
    # Time in the run queue counts neither for nor against the program.
    schedulable_share = 1 - busiest_thread_share(program, runnable)
    working_share = busiest_thread_share(program, working)
    busy_share = working_share / schedulable_share if schedulable_share > 0 else 1.0

    threshold = ImpactThresholds.MIN_JOB_BUSY_SHARE
    if any(piece.traits.in_worker for piece in critical):
        threshold = ImpactThresholds.MIN_QUEUE_WORKER_BUSY_SHARE
    return checks.passes(threshold.scaled(factor), busy_share)


def _critical_slices(snapshot: Snapshot) -> list[Slice]:
    """Return the slices during which somebody waits, however much capacity is left."""
    processes = {process.pid: process for process in snapshot.program.processes}
    is_server = snapshot.program.is_server
    return [
        piece
        for piece in snapshot.breakdown.active
        if _is_critical(piece, processes[piece.pid], is_server)
    ]


def _is_critical(piece: Slice, process: ProcessTotals, is_server: bool) -> bool:
    stack = piece.traits
    if piece.state in BLOCKING_STATES and stack.in_event_loop and stack.function is not None:
        return True  # All other tasks of the event loop are stalled.
    if piece.state is ThreadState.TRANSACTION:
        return True
    if piece.state is ThreadState.OUTPUT and piece.task_count > 0:
        return True  # A task that cannot send delays everything that it would send next.
    if is_server:
        return False  # Whether its clients wait is measured separately.
    return not _waits_for_next_job(piece, process)


def _waits_for_next_job(piece: Slice, process: ProcessTotals) -> bool:
    """Return whether a wait for a server is a worker's blocking read from its job queue."""
    if piece.state is not ThreadState.UPSTREAM:
        return False
    if piece.traits.in_worker or process.progresses_despite_timeouts:
        return False  # It has a job already.
    thread = process.threads[piece.tid]
    if thread.dormant_seconds > thread.seconds / 2:
        return True  # It does not run at all for seconds at a time.
    is_idle_loop = piece.channel is KernelState.EVENTS and not piece.task_count
    return is_idle_loop and not process.sends_requests


def _highest_utilization(snapshot: Snapshot, hot_functions: Sequence[Bottleneck]) -> float:
    """Return the utilization of the busiest thread, process or lock. It may exceed 1."""
    return max(
        _thread_utilization(snapshot),
        _process_utilization(snapshot),
        _lock_utilization(snapshot.program, hot_functions),
    )


def _thread_utilization(snapshot: Snapshot) -> float:
    program = snapshot.program
    processes = {process.pid: process for process in program.processes}
    is_server = program.is_server
    occupied = (
        piece
        for piece in snapshot.breakdown.active
        if _occupies_thread(piece, processes[piece.pid])
        or _is_critical(piece, processes[piece.pid], is_server)
    )
    return busiest_thread_share(program, occupied)


def _occupies_thread(piece: Slice, process: ProcessTotals) -> bool:
    """Return whether a slice keeps its thread from taking another request."""
    if piece.state in (ThreadState.ON_CPU, ThreadState.RUNNABLE):
        return True
    if piece.state is not ThreadState.UPSTREAM or piece.task_count:
        return False
    # A request handler that hardly runs may be relaying an event stream.
    thread = process.threads[piece.tid]
    return piece.traits.is_callback and thread.cpu_seconds >= MIN_BUSY_SHARE * thread.seconds


def _process_utilization(snapshot: Snapshot) -> float:
    """Return the highest CPU use among the processes that more threads would not speed up."""
    pids_with_gil = {piece.pid for piece in snapshot.breakdown.active if piece.traits.has_gil}
    cpu_bound = (
        process
        for process in snapshot.program.processes
        if process.pid in pids_with_gil or _has_costly_requests(snapshot, process)
    )
    return max((process.cpu_cores for process in cpu_bound), default=0.0)


def _has_costly_requests(snapshot: Snapshot, process: ProcessTotals) -> bool:
    if not snapshot.request_rate:
        return False
    return process.cpu_cores / snapshot.request_rate > MAX_CPU_SECONDS_OF_CHEAP_REQUEST


def _lock_utilization(program: ProgramMetrics, hot_functions: Sequence[Bottleneck]) -> float:
    """Return the highest mean number of threads that queue for a lock in one function."""
    queue_lengths = [0.0]
    for function in hot_functions:
        seconds = seconds_by(function.inclusive_slices, lambda piece: piece.state)
        # Unless the holder computes in the same function, the threads may be waiting for an event.
        if seconds.get(ThreadState.ON_CPU, 0.0) >= MIN_BUSY_SHARE * program.seconds:
            queue_lengths.append(seconds.get(ThreadState.LOCK, 0.0) / program.seconds)
    return max(queue_lengths)
