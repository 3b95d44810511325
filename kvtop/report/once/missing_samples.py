"""Explains a profile without samples: either the targets were idle, or something failed."""

from __future__ import annotations

import os
import sys

from kvtop.model.events import (
    ALL_EXITED,
    TASK_CLOCK,
    Health,
    PipelineStats,
    StackIssueKind,
    is_cpu_time,
    is_user_time,
    parse_event,
)
from kvtop.model.state.run_state import RunState
from kvtop.session.base import Session
from kvtop.util.formatting import duration_text

_MIN_SECONDS_TO_BE_IDLE = 2.0
"""A program that exits with almost no samples counts as too short, rather than idle, if it was
sampled for fewer seconds than this.
"""
_MIN_SECONDS_TO_BE_SAMPLED = 0.5
"""A command with almost no samples is said to have ended too soon if it ran for fewer seconds than
this. After this long, a busy program would have dozens of samples.
"""
_MAX_MISSED_SAMPLES = 5
"""How many samples per thread may be missing without indicating a failure. The first sample takes a
full period, and a thread may run before perf attaches."""
_MAX_UNCOUNTED_CPU_SECONDS = 0.25
"""How much of a command's CPU time perf stat may miss at startup and exit. Missing more means that
perf lost access to the process."""


def report_missing_samples(session: Session) -> int:
    """Print why samples are unexpectedly missing, if they are. Return 1 for a failure, else 0.

    A command that was too fast to be sampled is not a failure, so kvtop can exit with the command's
    own status.
    """
    state = session.state
    if state.info.is_machine and state.activity.machine:
        return 0  # A machine's report is useful without samples.
    if state.info.watched and not state.targets:
        return 0  # The members run elsewhere, or belong to another user.
    if state.crash_stacks.items and session.config.command:
        return 0  # The report says where the command crashed, which needs no samples.
    # perf starts before a command and keeps running after it. Only the time between counts.
    sampled_seconds = state.sampled_seconds(session.command_started_at, state.targets_exited_at)
    exited_early = session.ended and sampled_seconds < _MIN_SECONDS_TO_BE_IDLE
    is_nearly_empty = len(state.perf) < _MAX_MISSED_SAMPLES and not len(state.runtimes)
    if exited_early and is_nearly_empty and not _has_perf_failed(state):
        amount = "too few" if len(state.perf) else "no"
        print(f"kvtop: {amount} samples: {_early_exit_reason(state)}", file=sys.stderr)
        return 0 if session.config.command else 1
    has_samples = state.perf.last_time is not None or state.runtimes.last_time is not None
    if has_samples or _idle_reason(state):
        return 0
    is_in_report = session.config.once and not session.config.json
    reason = "the report says why." if is_in_report else _failure_reason(state)
    print(f"kvtop: no samples: {reason}", file=sys.stderr)
    return 1


def _early_exit_reason(state: RunState) -> str:
    if reason := _lost_access_reason(state):
        return reason
    command = state.command_exit
    if command is None or command.wall_seconds < _MIN_SECONDS_TO_BE_SAMPLED:
        return "the program ended too soon."
    cpu_time = duration_text(_command_cpu_seconds(state))
    return f"the program used {cpu_time} of CPU time in {duration_text(command.wall_seconds)}."


def _has_perf_failed(state: RunState) -> bool:
    status = state.health("perf_record")
    return status.health is Health.UNAVAILABLE and status.reason != ALL_EXITED


def reason_for_no_samples(state: RunState) -> str:
    """Explain why a time window has no perf samples."""
    if state.perf.last_time is not None:
        return "none in this time window"
    return _idle_reason(state) or _failure_reason(state)


def _idle_reason(state: RunState) -> str:
    if state.info.is_machine and not _has_perf_failed(state):
        return "no process that this user may sample was busy"
    status = state.health("perf_record")
    if status.health is not Health.OK and status.reason not in ("", ALL_EXITED):
        return ""  # perf has failed, perhaps so soon that the counters saw nothing either.
    stats, since = state.pipeline, state.sampled_spans.first
    if stats is None or since is None:
        return ""
    sampled = parse_event((stats.events or (stats.event,))[0])
    event = sampled.name if sampled.name in state.counters.events else sampled.base
    counter = TASK_CLOCK if is_cpu_time(event) else event
    if counter not in state.counters.events:
        return ""
    counted = _counted(state, counter, since)
    if not is_cpu_time(event):
        return f"no {event} occurred" if counted <= stats.period else ""

    if _lost_access_reason(state):
        return ""
    cpu_seconds = counted / 1e3
    threads = max(1, sum(usage.threads for usage in state.processes.usage.values()))
    seconds_per_sample = stats.period / 1e9 if stats.period else 1 / stats.frequency
    if cpu_seconds > _MAX_MISSED_SAMPLES * threads * seconds_per_sample:
        return ""
    if state.command_exit is not None:
        return "the command used too little CPU time"  # The report has the kernel's exact figure.
    if not cpu_seconds:
        return "no CPU was used"
    return f"only {duration_text(cpu_seconds)} of CPU time was used"


def _counted(state: RunState, counter: str, since: float) -> float:
    """Return a counter's sum over all targets since a time. task-clock is in milliseconds."""
    totals = (state.counters.total(label, counter) for label in state.counters.labels)
    return sum(total.since(since) for total in totals if total is not None)


def _lost_access_reason(state: RunState) -> str:
    since = state.sampled_spans.first
    if since is None or TASK_CLOCK not in state.counters.events:
        return ""
    # The kernel detaches perf from a setuid program, whose counters then stand still.
    used = _command_cpu_seconds(state)
    if used - _counted(state, TASK_CLOCK, since) / 1e3 <= _MAX_UNCOUNTED_CPU_SECONDS:
        return ""
    return (
        f"perf did not see the {duration_text(used)} of CPU time that the command used. "
        "If it is a setuid program, run kvtop with sudo."
    )


def _command_cpu_seconds(state: RunState) -> float:
    command = state.command_exit
    return 0.0 if command is None else command.user_seconds + command.system_seconds


def _failure_reason(state: RunState) -> str:
    # While perf restarts, its status has no reason, so use the last status that has one.
    for status in reversed(state.collector_log):
        if status.collector == "perf_record" and status.reason:
            return status.reason
    if state.pipeline is not None:
        return _reason_while_sampling(state, state.pipeline)
    if not state.targets:
        return "all targets exited before perf started sampling."
    return "perf had not started sampling yet."


def _reason_while_sampling(state: RunState, stats: PipelineStats) -> str:
    for issue in stats.stack_issues:
        if issue.kind is StackIssueKind.LOST:
            return f"{issue.text}."
    if reason := _lost_access_reason(state):
        return reason
    command = state.command_exit
    was_in_kernel = command is not None and command.system_seconds > command.user_seconds
    if not state.targets and not (was_in_kernel and is_user_time(stats.event)):
        return "all targets exited before perf took a sample."
    if is_user_time(stats.event):
        fix = "run kvtop with sudo" if os.geteuid() else f"try -e {stats.event.removesuffix(':u')}"
        return f"{stats.event} misses brief threads and the kernel; to sample the kernel, {fix}."
    return "perf delivered none, although the targets ran: see kvtop doctor."
