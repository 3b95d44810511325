"""The metrics that charts plot, with their names, formats and colors."""

from __future__ import annotations

from itertools import pairwise
from math import inf, nextafter

from kvtop.analysis import time_series
from kvtop.analysis.cluster import node_figures
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.run_metrics import ClientLoad, client_totals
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
    """Format a number per second."""
    return MISSING if rate is None else rounded_number(rate)


def throughput(state: RunState, start: float) -> Track:
    """Return the operations per second of a cluster, or the responses per second of a server."""
    name = "ops/s" if state.throughput.has_latencies else "commits/s"
    if state.serves_requests:
        name = "req/s"
    return Track(name, rate_text, state.throughput.rate.since(start), "first")


def median_latency(state: RunState, start: float) -> Track:
    """Return the p50 latency that the clients or the kernel measured."""
    return Track("p50", duration_text, state.throughput.p50.since(start), "third")


def tail_latency(state: RunState, start: float) -> Track:
    """Return the p99 latency that the clients or the kernel measured."""
    return Track("p99", duration_text, state.throughput.p99.since(start), "second", peaks=True)


def test_reads(state: RunState, start: float) -> Track:
    """Return how long kvtop's test reads of a cluster took."""
    return Track("test read", duration_text, node_figures.test_read_points(state, start), "first")


def cpu(state: RunState, start: float, label: str | None) -> Track:
    """Return the CPU usage in cores."""
    return Track("CPU", cpu_text, time_series.cpu_cores(state, start, label), "first")


def memory(state: RunState, start: float, label: str | None) -> Track:
    """Return the resident set size."""
    points = time_series.resident_bytes(state, start, label)
    name = "memory" if state.info.is_machine and label is None else "RSS"
    return Track(name, size_text, points, "third", peaks=True)


def all_tracks(state: RunState, start: float, label: str | None) -> list[Track]:
    """Return every metric that has data since ``start``, the most important first."""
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
    if state.info.is_machine:  # Threads and files are known only of its busiest processes.
        disk = time_series.machine_metric(state, lambda machine: machine.disk_busy_share, start)
        network = time_series.machine_metric(state, lambda m: m.receive_rate + m.send_rate, start)
        tracks[-2:] = [
            Track("disk busy", cpu_text, disk, "second"),
            Track("network/s", size_text, network, "counter"),
        ]
    return [track for track in tracks if track.has_values]


def has_exited(state: RunState) -> bool:
    """Return whether a program is gone. A cluster's nodes may come back."""
    if state.targets or state.info.has_cluster:
        return False
    return state.ended is not None or state.command_exit is not None


def is_live(viewer: RunViewer) -> bool:
    """Return whether panes show current values, and not a summary of a time in the past."""
    if has_exited(viewer.state):
        return False
    return viewer.scope.range is None or viewer.paused


def run_time(state: RunState) -> tuple[float, float]:
    """Return the start and end of what there is to chart: a command's life, or a cluster's load."""
    if (command := state.command_exit) is not None and has_exited(state):
        return command.started_at, max(command.time, state.ended or command.time)
    if state.info.starts_cluster and state.throughput.intervals:
        first = state.throughput.intervals[0]
        return first.time - first.interval, state.newest
    return state.info.started, state.newest


def shown_time(viewer: RunViewer) -> tuple[float, float]:
    """Return the start and end of the time window, without the part before the run began."""
    return viewer.scope.span(viewer.state.info.started, viewer.state.newest)


def shown_value(track: Track, viewer: RunViewer) -> float | None:
    """Return the mean of a rate in the time window. A level has its current value, or its peak."""
    if track.peaks and is_live(viewer):
        return time_series.latest(track.points, viewer.state.newest)
    start, end = shown_time(viewer)
    # Readings can be seconds apart, and the first may be mostly of the time before the window.
    for before, time in pairwise(time for time, _ in track.points[:-1]):
        if before < start <= time and start - before > time - start:
            start = nextafter(time, inf)
            break
    value = track.value_between(start, end)
    if value is None and is_live(viewer):  # A young window can be shorter than their distance.
        return track.value_between(end - time_series.MAX_AGE_SECONDS, end)
    return value


def shown_load(viewer: RunViewer) -> Route | ClientLoad | None:
    """Return the rate and the latencies in the time window, as the diagnosis quotes them."""
    state, (start, end) = viewer.state, shown_time(viewer)
    if not state.has_routes or state.info.watched:
        return client_totals(state, start, end)
    traffic = viewer.session.traffic(viewer.scope)
    return None if traffic is None else traffic.total
