"""The metrics that charts plot, with their names, formats and colors."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from kvtop.analysis import rates, time_series
from kvtop.analysis.load import load_between
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.run_metrics import ClientLoad
from kvtop.model.events import MachineActivity
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import (
    MISSING,
    duration_text,
    integer_text,
    percent_text,
    rounded_number,
    size_text,
)
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.toolkit.plot import Track


def cpu_text(cores: float | None) -> str:
    """Format a CPU usage in percent of one core, as top does."""
    return percent_text(cores, 0)


def rate_text(rate: float | None) -> str:
    """Format a rate per second, without its unit."""
    return MISSING if rate is None else rounded_number(rate)


def throughput(state: RunState, start: float) -> Track:
    """Return the chart track of operations per second, or of a server's responses per second."""
    name = "ops/s" if state.throughput.has_latencies else "commits/s"
    if state.requests.are_seen_by_kernel:
        served = state.requests.served.items
        name = "measurable req/s" if served and served[-1].multiplexed else "req/s"
    rate = partial(rates.combined_rate, state, {"": state.throughput.operations})
    return Track(name, rate_text, state.throughput.rate.since(start), rate_between=rate)


def median_latency(state: RunState, start: float) -> Track:
    """Return the chart track of the p50 latency that the clients or the kernel measured."""
    return Track("p50", duration_text, state.throughput.p50.since(start), "third")


def tail_latency(state: RunState, start: float) -> Track:
    """Return the chart track of the p99 latency that the clients or the kernel measured."""
    return Track("p99", duration_text, state.throughput.p99.since(start), "second", peaks=True)


def cpu(state: RunState, start: float, label: str | None) -> Track:
    """Return the chart track of CPU usage in cores, for one process or in total."""
    rate = partial(rates.cpu_cores, state, labels=only(label))
    return Track("CPU", cpu_text, time_series.cpu_cores(state, start, label), rate_between=rate)


def own_cpu(state: RunState, start: float, label: str) -> Track:
    """Return the CPU usage of one process without its children, in cores."""
    rate = partial(rates.own_cpu_cores, state, label)
    return Track("CPU", cpu_text, time_series.own_cpu_cores(state, start, label), rate_between=rate)


def node_cpu(state: RunState, start: float, node: str) -> Track:
    """Return the CPU usage of a cluster's node with its children, in cores."""
    labels = rates.processes_of_node(state, node)
    if not labels:
        return own_cpu(state, start, node)
    points = [time_series.cpu_cores(state, start, label) for label in sorted(labels)]
    summed = time_series.sum_points(points) if points[1:] else points[0]
    return Track("CPU", cpu_text, summed, rate_between=partial(rates.node_cpu_cores, state, node))


def of_machine(
    state: RunState, start: float, track: Track, metric: Callable[[MachineActivity], float]
) -> Track:
    """Return a copy of ``track`` that is filled with a metric of the whole machine."""
    points = time_series.machine_metric(state, metric, start)
    return replace(track, points=points, rate_between=partial(rates.machine_rate, state, metric))


def only(label: str | None) -> rates.Labels:
    """Return a process filter for rate queries: ``[label]``, or None for all processes."""
    return None if label is None else [label]


def memory(state: RunState, start: float, label: str | None) -> Track:
    """Return the chart track of a process's RSS, or of total memory use if ``label`` is None."""
    points = time_series.resident_bytes(state, start, label)
    name = "memory" if state.info.is_machine and label is None else "RSS"
    return Track(name, size_text, points, "third", peaks=True)


def all_tracks(state: RunState, start: float, label: str | None) -> list[Track]:
    """Return the chart tracks that have data since ``start``, the most important first."""
    threads = time_series.activity_metric(state, lambda p: p.thread_count, start, label)
    files = time_series.activity_metric(state, lambda p: p.io.open_files, start, label)
    tracks = [
        throughput(state, start),
        tail_latency(state, start),
        cpu(state, start, label),
        memory(state, start, label),
        Track("threads", integer_text, threads, "third", peaks=True),
        Track("open files", integer_text, files, "third", peaks=True),
    ]
    # Thread and file counts are known only for the machine's busiest processes.
    if state.info.is_machine:
        disk = Track("disk busy", cpu_text, (), "second")
        network = Track("network/s", size_text, (), "counter")
        tracks[-2:] = [
            of_machine(state, start, disk, lambda machine: machine.disk_busy_share),
            of_machine(
                state, start, network, lambda machine: machine.receive_rate + machine.send_rate
            ),
        ]
    return [track for track in tracks if track.has_values]


def has_exited(state: RunState) -> bool:
    """Return whether the target has exited. Always False for a cluster, whose nodes may restart."""
    if state.targets or state.info.has_cluster:
        return False
    return state.ended is not None or state.command_exit is not None


def is_live(viewer: RunViewer) -> bool:
    """Return whether panes show current values, and not a summary of a time in the past."""
    if has_exited(viewer.state):
        return False
    return viewer.scope.range is None or viewer.paused


def run_time(state: RunState) -> tuple[float, float]:
    """Return the start and end of the period to chart.

    This is the lifetime of a command that has exited, the duration of the load on a cluster that
    kvtop started, or else the whole run.
    """
    if (command := state.command_exit) is not None and has_exited(state):
        return command.started_at, max(command.time, state.ended or command.time)
    if state.info.starts_cluster and state.throughput.intervals:
        first = state.throughput.intervals[0]
        return first.time - first.interval, state.newest
    return state.info.started, state.newest


def shown_time(viewer: RunViewer) -> tuple[float, float]:
    """Return the start and end of the viewer's time window, clipped to the start of the run."""
    return viewer.scope.span(viewer.state.info.started, viewer.state.newest)


def shown_value(track: Track, viewer: RunViewer) -> float | None:
    """Return the number to display for a metric, which is normally its mean in the time window.

    If ``track.peaks`` is set, as for memory, return the current value in a live view, and otherwise
    the maximum in the window.
    """
    if track.peaks and is_live(viewer):
        return time_series.latest(track.points, viewer.state.newest)
    return shown_rate(track.value_between, viewer)


def shown_rate(between: Callable[[float, float], float | None], viewer: RunViewer) -> float | None:
    """Return ``between(start, end)``, a metric's value, for the viewer's time window."""
    start, end = shown_time(viewer)
    value = between(start, end)
    if value is None and is_live(viewer):  # A window that has just started may have no reading yet.
        return between(end - time_series.MAX_AGE_SECONDS, end)
    return value


def shown_load(viewer: RunViewer) -> Route | ClientLoad | None:
    """Return the request rate and latencies in the viewer's time window, or None if not measured.

    The diagnosis reports the same numbers.
    """
    traffic = partial(viewer.session.traffic, viewer.scope)
    return load_between(viewer.state, *shown_time(viewer), traffic)
