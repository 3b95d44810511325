"""Metrics over time, added up over the processes that a view shows.

These are the curves of the charts. The number beside a curve is not the mean of its points, but
comes from `kvtop.analysis.rates`. Each metric comes as `Points` since ``start`` (monotonic
seconds). ``label`` limits the result to one process; None means the whole target.

`Points` are pairs of a time and a value, which is None where nothing was measured. Processes are
read at different moments, so a reading counts until it is replaced or out of date:

    second      1    2    3    4    5
    process A   10   20   20   20   20
    process B   5    5                     exits; its last reading expires at 4.5 s
    sum         15   25   25   25   20
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from math import ceil, inf
from operator import itemgetter, sub

from kvtop.model.events import TASK_CLOCK, MachineActivity, NodeState, ProcessActivity, Role
from kvtop.model.profile.series import Points, Series
from kvtop.model.state.run_state import RunState

MAX_AGE_SECONDS = 2.5
"""Seconds for which a reading stays valid at the normal polling rate of once a second. After that,
the process is assumed to have exited."""
MAX_SLOWED_AGE_SECONDS = 20.0
"""Maximum number of seconds for which a reading stays valid when kvtop has slowed its polling to
limit overhead."""
_MAX_GROWTH_OF_SPACING = 2.5
"""How long a reading stays valid, as a multiple of the time between readings. The result is clamped
between `MAX_AGE_SECONDS` and `MAX_SLOWED_AGE_SECONDS`."""
_SAME_ROUND_SECONDS = 0.2
"""Maximum number of seconds between readings of different processes that belong to the same polling
round."""
_MS_PER_SECOND = 1000


def sum_points(all_points: Iterable[Points]) -> Points:
    """Add up time series whose points were measured at different moments.

    Each series contributes its latest value until that value expires. Points within
    `_SAME_ROUND_SECONDS` of each other yield one sum, which is None if no series has a value.
    """
    all_points = list(all_points)
    if len(all_points) == 1:
        return all_points[0]
    readings = sorted(
        (
            (time, index, value, valid_until)
            for index, points in enumerate(all_points)
            for (time, value), valid_until in zip(points, _expiry_times(points), strict=True)
        ),
        key=itemgetter(0),
    )
    newest: dict[int, tuple[float | None, float]] = {}
    sums: list[tuple[float, float | None]] = []
    round_start = now = -inf
    for time, index, value, valid_until in readings:
        if time - round_start > _SAME_ROUND_SECONDS:
            if newest:
                sums.append((now, _sum_of_valid(newest.values(), now)))
            round_start = time
        now, newest[index] = time, (value, valid_until)
    if newest:
        sums.append((now, _sum_of_valid(newest.values(), now)))
    return sums


def _sum_of_valid(readings: Iterable[tuple[float | None, float]], now: float) -> float | None:
    values = [value for value, valid_until in readings if value is not None and now < valid_until]
    return sum(values) if values else None


def _expiry_times(points: Points) -> list[float]:
    times = [time for time, _ in points]
    # The spacing is measured to the previous reading. The first reading uses the next one.
    neighbors = (times[1:2] or times) + times[:-1]
    ages = [
        _MAX_GROWTH_OF_SPACING * abs(spacing)
        for spacing in map(sub, times, neighbors, strict=False)
    ]
    return [
        time + (MAX_AGE_SECONDS if age < MAX_AGE_SECONDS else min(age, MAX_SLOWED_AGE_SECONDS))
        for time, age in zip(times, ages, strict=True)
    ]


def latest(points: Points, now: float) -> float | None:
    """Return the newest value, or None if there is none or it is out of date."""
    if not points or now >= _expiry_times(points[-2:])[-1]:
        return None
    return points[-1][1]


def shown_labels(state: RunState, labels: Iterable[str], label: str | None) -> list[str]:
    """Return the process labels to show: only ``label`` if given, else all but stress clients."""
    if label is not None:
        return [candidate for candidate in labels if candidate == label]
    if not state.info.has_cluster:
        return list(labels)
    clients = {target.label for target in state.all_targets.values() if target.role is Role.CLIENT}
    return [candidate for candidate in labels if candidate not in clients]


def counter_rate(state: RunState, event: str, start: float, label: str | None = None) -> Points:
    """Return how often perf stat counted an event, per second."""
    labels = shown_labels(state, state.counters.labels, label)
    points = sum_points(
        _until_stopped(state, name, series.since(start, with_previous=True))
        for name in labels
        if (series := state.counters.series(name, event)) is not None
    )
    return [point for point in points if point[0] >= start]


def _until_stopped(state: RunState, label: str, rates: Points) -> Points:
    """Append a None point to the rates of a process that is paused, has exited or called exec.

    Otherwise its last rate would still count in sums, even alongside the process that replaced it.
    """
    node = state.cluster.nodes.get(label)
    is_stopped = node is not None and node.state in (NodeState.DOWN, NodeState.PAUSED)
    is_gone = label not in state.targets and any(name == label for name, _ in state.all_targets)
    if not rates or not (is_stopped or is_gone):
        return rates
    last_time, _ = rates[-1]
    return [*rates, (last_time + 2 * _SAME_ROUND_SECONDS, None)]


def cpu_cores(state: RunState, start: float, label: str | None = None) -> Points:
    """Return the CPU usage in cores: perf's task-clock where it is counted, else from /proc."""
    if state.info.is_machine and label is None:
        return machine_metric(state, lambda machine: machine.busy_cores, start)
    task_clock = counter_rate(state, TASK_CLOCK, start, label)
    if any(value is not None for _, value in task_clock):
        return _scaled(task_clock, 1 / _MS_PER_SECOND)
    return _cores_by_proc(state, start, label)


def own_cpu_cores(state: RunState, start: float, label: str) -> Points:
    """Return the CPU usage of one process without that of its children, in cores."""
    query = _cores_by_proc if has_children(state, label) else cpu_cores
    return query(state, start, label)


def has_children(state: RunState, label: str) -> bool:
    """Return whether a process's perf counters may include the events of its children.

    That is so if its children are known to have used CPU time, or if a target has it as
    `Target.parent`.
    """
    targets = state.all_targets.values()
    pids = {target.pid for target in targets if target.label == label}
    readings = (reading for pid in pids for reading in state.activity.processes.get(pid, ()))
    has_brief_ones = any(reading.child_processes.cpu_seconds for reading in readings)
    return has_brief_ones or any(target.parent in pids for target in targets)


def _cores_by_proc(state: RunState, start: float, label: str | None) -> Points:
    usage = state.processes.usage_over_time
    percent = _sum_series((usage[name].cpu for name in shown_labels(state, usage, label)), start)
    return _scaled(percent, 1 / 100)


def resident_bytes(state: RunState, start: float, label: str | None = None) -> Points:
    """Return the resident size of one process, or of all with their shared pages counted once.

    If the target is the whole machine and there is no ``label``, it is the machine's used memory.
    """
    if state.info.is_machine and label is None:
        return machine_metric(state, lambda machine: machine.memory_used, start)
    # Before the command started, the process was kvtop's launcher.
    if state.command_exit is not None:
        start = max(start, state.command_exit.started_at)
    usage = state.processes.usage_over_time
    shown = [usage[name] for name in shown_labels(state, usage, label)]
    return _sum_series((series.rss if label else series.pss for series in shown), start)


def activity_metric(
    state: RunState,
    metric: Callable[[ProcessActivity], float | None],
    start: float,
    label: str | None = None,
) -> Points:
    """Return the sum of a metric that is computed from each process's readings of /proc."""
    processes = state.activity.processes.values()
    included = set(shown_labels(state, (intervals[-1].label for intervals in processes), label))
    # Include the last reading before ``start``, which stays valid for seconds if the process is
    # polled rarely.
    points = sum_points(
        _until_stopped(
            state,
            intervals[-1].label,
            [
                (interval.time, metric(interval))
                for interval in _since(intervals, start, with_previous=True)
            ],
        )
        for intervals in processes
        if intervals[-1].label in included
    )
    return [point for point in points if point[0] >= start]


def activity_rate(
    state: RunState,
    metric: Callable[[ProcessActivity], float | None],
    start: float,
    label: str | None = None,
) -> Points:
    """Return the sum of a per-second metric that is computed from each process's readings of /proc.

    An idle or expensive process is read only every 10 or 15 s. Each reading counts for the whole
    interval that it covers, and the last one of a running process counts until the next is overdue.
    """
    processes = state.activity.processes.values()
    included = set(shown_labels(state, (readings[-1].label for readings in processes), label))
    running = {target.pid for target in state.targets.values()}
    spans = []
    for readings in processes:
        if (last := readings[-1]).label not in included:
            continue
        for reading in _since(readings, start, with_previous=True):
            end = reading.time
            if reading is last and last.pid in running:
                end = max(end, min(state.newest, end + MAX_SLOWED_AGE_SECONDS))
            if end > start and (rate := metric(reading)) is not None:
                spans.append((max(start, reading.time - reading.interval), end, rate))
    return _sum_of_spans(spans)


def _sum_of_spans(spans: Iterable[tuple[float, float, float]]) -> Points:
    """Add up rates that are given as (start, end, rate). A time without a span is None."""
    in_ms = [(round(_MS_PER_SECOND * a), round(_MS_PER_SECOND * b), rate) for a, b, rate in spans]
    edges = sorted({edge for first, last, _ in in_ms for edge in (first, last)})
    index_of = {edge: index for index, edge in enumerate(edges)}
    sums: list[float | None] = [None] * len(edges)
    for first, last, rate in in_ms:
        for index in range(index_of[first] + 1, index_of[last] + 1):
            sums[index] = (sums[index] or 0.0) + rate
    points: list[tuple[float, float | None]] = [(edge / _MS_PER_SECOND, None) for edge in edges[:1]]
    for (first, last), total in zip(pairwise(edges), sums[1:], strict=True):
        # A chart takes a long time without a point for a gap.
        steps = ceil((last - first) / _MS_PER_SECOND / MAX_AGE_SECONDS)
        times = (first + (last - first) * step / steps for step in range(1, steps + 1))
        points += ((time / _MS_PER_SECOND, total) for time in times)
    return points


def machine_metric(
    state: RunState, metric: Callable[[MachineActivity], float], start: float
) -> Points:
    """Return a metric of the whole machine."""
    return [(interval.time, metric(interval)) for interval in _since(state.activity.machine, start)]


def fdatasync_rate(state: RunState, start: float, label: str | None = None) -> Points:
    """Return the fdatasync calls per second that the nodes of a cluster report."""
    calls = state.cluster.fdatasyncs
    all_points = []
    for name in shown_labels(state, calls, label):
        ends = calls[name].ends(start, inf)
        if ends:
            seconds = range(int(ends[0]) + 1, int(ends[1]) + 1)
            rates: Points = [(float(b), calls[name].between(a, b)) for a, b in pairwise(seconds)]
            all_points.append(_until_stopped(state, name, rates))
    return sum_points(all_points)


def _since[Activity: (ProcessActivity, MachineActivity)](
    intervals: Sequence[Activity], start: float, with_previous: bool = False
) -> list[Activity]:
    recent = []
    for interval in reversed(intervals):
        if interval.time >= start or with_previous:
            recent.append(interval)
        if interval.time < start:
            break
    return recent[::-1]


def _sum_series(all_series: Iterable[Series | None], start: float) -> Points:
    """Sum several time series from ``start`` on.

    The last reading before ``start`` of each series also counts, because processes may be polled
    seconds apart.
    """
    known = (series for series in all_series if series is not None)
    points = sum_points(series.since(start, with_previous=True) for series in known)
    return [point for point in points if point[0] >= start]


def _scaled(points: Points, factor: float) -> Points:
    return [(time, None if value is None else value * factor) for time, value in points]
