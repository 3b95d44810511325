"""Computes rates from periodic readings, for the panes, the reports and the diagnosis.

A reading is an amount with the time that it covers. A rate is the sum of the amounts divided by the
time that any reading covers. So an idle second lowers the rate, and a second without a reading does
not::

    second      0     1     2     3     4
    process A   |  6  |  0  |     |  2  |
    process B         |  1  |                   (6 + 0 + 2 + 1) / 3 s = 3 per second

Times are monotonic seconds, and by default the range is the whole run. ``labels`` are the processes
to add up; None means the whole target. A result is None if nothing was measured in the range.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import takewhile
from math import inf
from typing import NamedTuple

from kvtop.analysis.time_series import has_children, shown_labels
from kvtop.model.events import TASK_CLOCK, CommandExit, MachineActivity, ProcessActivity
from kvtop.model.events.perf_names import SOFTWARE_EVENTS, Ratio
from kvtop.model.profile.series import Cumulative
from kvtop.model.state.run_state import RunState

Labels = Collection[str] | None
_MS_PER_SECOND = 1000
_MAX_SHARE_BETWEEN_CPU_CLOCKS = 0.1
"""The fraction by which the scheduler's CPU time may fall short of perf's task-clock."""
_CORES_LOST_TO_TICKS = 0.005
"""The CPU usage that /proc may miss in a few seconds, because it counts in ticks of 10 ms."""


def estimate_mark(event: str) -> str:
    """Return the prefix that marks an event's count as inexact: "≥" or "~".

    An inexact count of a software event is a lower bound, because it missed some threads or
    processes. Any other inexact count was scaled up by perf, and may be too high or too low.
    """
    return "≥" if event in SOFTWARE_EVENTS else "~"


def cpu_cores(
    state: RunState, start: float = -inf, end: float = inf, labels: Labels = None
) -> float | None:
    """Return the mean number of cores in use, including child processes."""
    if state.info.is_machine and labels is None:
        return machine_rate(state, lambda machine: machine.busy_cores, start, end)
    if counters_miss_targets(state, start, end, labels):
        return _cores_by_proc(state, start, end, labels)
    if (milliseconds := event_rate(state, TASK_CLOCK, start, end, labels)) is not None:
        return milliseconds / _MS_PER_SECOND
    command = state.command_exit
    if command and labels is None and start <= command.started_at and command.time <= end:
        return command.cores_used
    return _cores_by_proc(state, start, end, labels)


def counters_miss_targets(state: RunState, start: float, end: float, labels: Labels = None) -> bool:
    """Return whether the sums of the counters lack a target that /proc shows to be busy.

    A target that exits while perf stat starts is never counted.
    """
    read = _chosen(state, state.processes.usage_over_time, labels)
    if all(state.counters.total(label, TASK_CLOCK) is not None for label in read):
        return False
    if (milliseconds := event_rate(state, TASK_CLOCK, start, end, labels)) is None:
        return False
    by_proc = _cores_by_proc(state, start, end, labels) or 0.0
    return scale_to_task_clock(by_proc, milliseconds / _MS_PER_SECOND) is None


def scale_to_task_clock(task_clock_cores: float, user_and_system_cores: float) -> float | None:
    """Return the factor that makes user and system time add up to the task-clock.

    The scheduler and perf start their clocks at different points of a context switch, so their
    totals differ by microseconds per switch. The result is None if user and system time lack more
    than that, which is the time of child processes that /proc was not read for.
    """
    missing = task_clock_cores - user_and_system_cores
    if missing > max(_MAX_SHARE_BETWEEN_CPU_CLOCKS * task_clock_cores, _CORES_LOST_TO_TICKS):
        return None
    return task_clock_cores / user_and_system_cores if user_and_system_cores else 1.0


class CommandCpuTime(NamedTuple):
    """The CPU time of a command that has exited, with all of its descendants."""

    seconds: float
    has_unreaped_children: bool = False
    """Whether its user and system time lack children that no parent has waited for."""


def command_cpu_time(state: RunState, command: CommandExit) -> CommandCpuTime:
    """Return a command's CPU time from wait4(2), or from perf if that has seen much more.

    wait4 lacks the children of a parent that ignores SIGCHLD.
    """
    reaped, counters = command.user_seconds + command.system_seconds, state.counters
    totals = (counters.total(label, TASK_CLOCK) for label in counters.labels)
    counted = sum(total.amount for total in totals if total is not None) / _MS_PER_SECOND
    # In a single process, the task-clock can be ahead only by steal time and interrupts.
    if len(state.threads.processes) > 1 and scale_to_task_clock(counted, reaped) is None:
        return CommandCpuTime(counted, has_unreaped_children=True)
    is_inexact = any(counters.is_estimate(label, TASK_CLOCK) for label in counters.labels)
    return CommandCpuTime(reaped, has_unreaped_children=is_inexact)


def own_cpu_cores(
    state: RunState, label: str, start: float = -inf, end: float = inf
) -> float | None:
    """Return the mean number of cores that one process uses, without its children."""
    query = _cores_by_proc if has_children(state, label) else cpu_cores
    return query(state, start, end, [label])


def node_cpu_cores(
    state: RunState, node: str, start: float = -inf, end: float = inf
) -> float | None:
    """Return the mean number of cores that a cluster's local node uses, with its children.

    A store may fork to write a snapshot, as Redis does.
    """
    if labels := processes_of_node(state, node):
        return cpu_cores(state, start, end, labels)
    return own_cpu_cores(state, node, start, end)


def processes_of_node(state: RunState, node: str) -> set[str]:
    """Return the labels of a node and its descendants, or none if another node is among them."""
    targets, labels = state.all_targets.values(), {node}
    pids = {target.pid for target in targets if target.label == node}
    while children := [one for one in targets if one.parent in pids and one.pid not in pids]:
        pids.update(child.pid for child in children)
        labels.update(child.label for child in children)
    return labels if (labels - {node}).isdisjoint(state.cluster.nodes) else set()


def _cores_by_proc(state: RunState, start: float, end: float, labels: Labels) -> float | None:
    usage = state.processes.usage_over_time
    seconds = {label: usage[label].cpu_seconds for label in _chosen(state, usage, labels)}
    return combined_rate(state, seconds, start, end)


def event_rate(
    state: RunState, event: str, start: float = -inf, end: float = inf, labels: Labels = None
) -> float | None:
    """Return how often a perf event occurs per second.

    For a clock event such as task-clock, the result is in milliseconds per second.
    """
    counters = {
        label: counter
        for label in _chosen(state, state.counters.labels, labels)
        if (counter := state.counters.total(label, event)) is not None
    }
    return combined_rate(state, counters, start, end)


def event_ratio(
    state: RunState, ratio: Ratio, start: float = -inf, end: float = inf, labels: Labels = None
) -> float | None:
    """Return the ratio of two event counts, such as IPC; None if unmeasured or undefined."""
    numerator = event_rate(state, ratio.numerator, start, end, labels)
    denominator = event_rate(state, ratio.denominator, start, end, labels)
    return numerator / denominator if numerator is not None and denominator else None


def fdatasync_rate(
    state: RunState, start: float = -inf, end: float = inf, labels: Labels = None
) -> float | None:
    """Return the fdatasync calls per second that the nodes of a cluster report."""
    calls = state.cluster.fdatasyncs
    chosen = {label: calls[label] for label in _chosen(state, calls, labels)}
    return combined_rate(state, chosen, start, end)


def activity_amounts(
    state: RunState,
    metric: Callable[[ProcessActivity], float | None],
    start: float,
    labels: Labels = None,
) -> dict[str, Cumulative]:
    """Return each process's amounts of a per-second metric since ``start``, for `combined_rate`.

    ``metric`` extracts the rate from one reading of /proc.
    """
    amounts: dict[str, Cumulative] = {}
    processes = state.activity.processes.values()
    included = set(_chosen(state, (readings[-1].label for readings in processes), labels))
    for readings in sorted(processes, key=lambda readings: readings[-1].time):
        if (label := readings[-1].label) in included:
            recent = list(takewhile(lambda reading: reading.time > start, reversed(readings)))
            for reading in reversed(recent):
                if (rate := metric(reading)) is not None:
                    counter = amounts.setdefault(label, Cumulative(2 * len(recent)))
                    counter.add(
                        reading.time - reading.interval, reading.time, rate * reading.interval
                    )
    return amounts


def machine_rate(
    state: RunState, metric: Callable[[MachineActivity], float], start: float, end: float
) -> float | None:
    """Return the mean of a machine-wide metric over a time range."""
    recent = list(takewhile(lambda reading: reading.time > start, reversed(state.activity.machine)))
    amounts = Cumulative(2 * len(recent))
    for reading in reversed(recent):
        amounts.add(
            reading.time - reading.interval, reading.time, metric(reading) * reading.interval
        )
    return combined_rate(state, {"": amounts}, start, end)


def per_operation(
    state: RunState, rate: Callable[[float, float], float | None], start: float, end: float
) -> float | None:
    """Return the amount of a metric per operation or request, or None if there were none.

    ``rate(start, end)`` is the metric per second. Only the time in which both the metric and the
    operations were measured counts, so a gap in either does not distort the result.
    """
    counted = state.throughput.operations
    amount = operations = 0.0
    for first, last in counted.spans(start, end):
        if (per_second := rate(first, last)) is not None:
            amount += per_second * (last - first)
            operations += counted.between(first, last) or 0.0
    return amount / operations if operations else None


def seconds_with_operations(state: RunState, start: float, end: float) -> float:
    """Return how many seconds of a time range `per_operation` covers."""
    return state.throughput.operations.known(start, end)[1]


def combined_rate(
    state: RunState, counters: Mapping[str, Cumulative], start: float = -inf, end: float = inf
) -> float | None:
    """Return the combined increase per second of some counters, which are keyed by label."""
    load_began_at = state.throughput.began_at if state.info.starts_cluster else None
    if load_began_at is not None and start <= state.info.started and load_began_at < end:
        start = load_began_at  # Skip the first election, as the diagnosis does.
    if end >= state.newest:
        end = inf  # The last readings of a run arrive after its time has stopped.
    spans = sorted(span for counter in counters.values() for span in counter.spans(start, end))
    if not spans:
        return None
    seconds, covered_until = 0.0, -inf
    for first, last in spans:
        seconds += max(0.0, last - max(first, covered_until))
        covered_until = max(covered_until, last)
    amount = 0.0
    for label, counter in counters.items():
        known, known_seconds = counter.known(start, end)
        amount += known
        if known_seconds and label in state.targets:
            amount += known / known_seconds * _unread_seconds(counter, covered_until)
    return amount / seconds


def _unread_seconds(counter: Cumulative, covered_until: float) -> float:
    """Return how many seconds a counter's readings lag behind ``covered_until``.

    Processes are read at different moments, so this lag must not count as idle time. The result is
    capped at the length of the counter's last interval.
    """
    began, ended = counter.last_interval or (0.0, 0.0)
    return max(0.0, min(covered_until - ended, ended - began))


def _chosen(state: RunState, known: Iterable[str], labels: Labels) -> list[str]:
    if labels is None:
        return shown_labels(state, known, None)
    return [label for label in known if label in labels]
