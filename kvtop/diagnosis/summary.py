"""Chooses the informational finding that says where a program's time goes, or how things stand."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.cluster_health import ClusterCondition
from kvtop.analysis.function_tables import listed_functions, program_functions
from kvtop.analysis.outline.causes import is_spread_out, main_function
from kvtop.analysis.requests.outline import route_outline
from kvtop.analysis.wall_time.slices import main_state, majority
from kvtop.diagnosis.bottleneck import Bottleneck, kernel_bottleneck
from kvtop.diagnosis.cluster_state import ClusterState
from kvtop.diagnosis.context import Context, Wait, describe
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.impact import busiest_thread_share
from kvtop.diagnosis.machine_snapshot import MachineSnapshot
from kvtop.diagnosis.model import Kind, LoadVerdict, View
from kvtop.diagnosis.render import MIN_SAMPLES_FOR_SHARE
from kvtop.diagnosis.rules.cluster import ClusterHealthy
from kvtop.diagnosis.rules.machine import MachineLoad
from kvtop.diagnosis.rules.summary import (
    BriefChildren,
    Busy,
    EventHotspot,
    Idle,
    RequestsUnknown,
    ServesRequests,
    Sleeping,
    Unobserved,
)
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin

MAX_IDLE_SHARE = 0.005
"""Anything less is shown as 0%."""
MAX_MOSTLY_IDLE_SHARE = 0.15
"""Below this there are so few samples that the hottest library function changes all the time."""
MAX_UNOBSERVED_SHARE = 0.5
"""A program is not called idle if more of one thread's time is unknown."""
MIN_SAMPLES_OF_BRIEF_CHILDREN = 5
"""An idle program that runs a small command now and then is still idle."""


def summarize(snapshot: Snapshot, causes: Sequence[Bottleneck]) -> Detection:
    """Return the summary."""
    hotspot = _event_hotspot(snapshot)
    if hotspot is None:
        return _summarize_time(snapshot, causes)
    return Detection(hotspot, Kind.SUMMARY, View.FLAMEGRAPH, hotspot.share, hotspot.function)


def summarize_cluster(cluster: ClusterState) -> Detection | None:
    """Return the summary of a cluster, if it is healthy and keeps up with its load."""
    is_overloaded = cluster.load_verdict is LoadVerdict.OVERLOADED
    if cluster.health.condition is not ClusterCondition.HEALTHY or is_overloaded:
        return None
    view = View.TIMELINE if cluster.load is None else View.SLOW_REQUESTS
    healthy = ClusterHealthy(cluster.health, cluster.load, cluster.is_settling, cluster.totals)
    return Detection(healthy, Kind.SUMMARY, view, 0.0)


def summarize_machine(snapshot: MachineSnapshot, is_within_limits: bool) -> Detection:
    """Return the summary of how much of a machine is in use."""
    load = MachineLoad.of(snapshot.machine, is_within_limits)
    return Detection(load, Kind.SUMMARY, View.FLAMEGRAPH, 0.0)


def _summarize_time(snapshot: Snapshot, causes: Sequence[Bottleneck]) -> Detection:
    program, active = snapshot.program, snapshot.breakdown.active
    # A mean would let idle threads and processes hide the one that works.
    busy_share = busiest_thread_share(program, active)
    sleeper, sleep_share = _find_sleep(snapshot)
    if sleeper is not None and sleep_share > busy_share:
        sleeping = Sleeping(sleep_share, sleeper)
        return Detection(sleeping, Kind.SUMMARY, View.WALL_CLOCK, busy_share, sleeper)
    if (unknown := _unknown_requests(snapshot, busy_share)) is not None:
        return Detection(unknown, Kind.SUMMARY, View.WALL_CLOCK, busy_share)
    context = _main_context(snapshot, causes, busy_share)
    if (serving := _serving(snapshot, context, busy_share)) is not None:
        return serving
    if (children := _brief_children(snapshot)) is not None:
        return Detection(children, Kind.SUMMARY, View.FLAMEGRAPH, busy_share, children.function)
    return _idle_or_busy(snapshot, busy_share, context)


def _main_context(
    snapshot: Snapshot, causes: Sequence[Bottleneck], busy_share: float
) -> Context | None:
    """Describe where most of the work is, unless there is too little of it to tell."""
    if busy_share < MAX_MOSTLY_IDLE_SHARE:
        return None
    has_samples = _has_enough_cpu_samples(snapshot)
    if snapshot.has_measured_requests:  # They show which waits matter.
        causes = [cause for cause in causes if cause.state is ThreadState.ON_CPU]
    known = (cause for cause in causes if has_samples or cause.state is not ThreadState.ON_CPU)
    if main := kernel_bottleneck(snapshot) or next(known, None):
        return describe(snapshot, main)
    return Context(Wait(ThreadState.ON_CPU)) if has_samples else None


def _serving(snapshot: Snapshot, context: Context | None, cost: float) -> Detection | None:
    """Give the outline of the slowest route, or of the program if all routes are quick."""
    total = None if snapshot.traffic is None else snapshot.traffic.total
    if total is None or total.p50 is None or total.p99 is None:
        return None
    serving = ServesRequests(total.rate, total.p50, total.p99)
    if (route := snapshot.slowest_route) is not None:
        outline = route_outline(snapshot.profile.table, route)
        serving = replace(serving, is_spread_out=is_spread_out(outline))
        view = View.SLOW_REQUESTS
        return Detection(serving, Kind.SUMMARY, view, cost, route=route, outline=outline)
    if context is None:
        return Detection(serving, Kind.SUMMARY, View.SLOW_REQUESTS, cost)
    return Detection(serving, Kind.SUMMARY, View.FLAMEGRAPH, cost, context.function, context)


def _idle_or_busy(snapshot: Snapshot, busy_share: float, context: Context | None) -> Detection:
    unknown = (each for each in snapshot.breakdown.slices if each.state is ThreadState.UNOBSERVED)
    unknown_share = busiest_thread_share(snapshot.program, unknown)
    if busy_share < MAX_MOSTLY_IDLE_SHARE and unknown_share > MAX_UNOBSERVED_SHARE:
        return Detection(Unobserved(unknown_share), Kind.SUMMARY, View.WALL_CLOCK, busy_share, None)
    if busy_share < MAX_IDLE_SHARE:
        idle = Idle(snapshot.has_left_out_processes)
        return Detection(idle, Kind.SUMMARY, View.FLAMEGRAPH, busy_share, None)

    active = snapshot.breakdown.active
    busy = Busy(busy_share, main_state(active) is ThreadState.RUNNABLE)
    computes = context is None or context.wait.state is ThreadState.ON_CPU
    if not busy.is_mostly_runnable and computes:
        # Nothing else would explain why the CPU usage is so much lower.
        waits = majority(active, lambda piece: piece.state is not ThreadState.ON_CPU)
        busy = replace(busy, is_mostly_waiting=bool(waits))
    function = None if context is None else context.function
    return Detection(busy, Kind.SUMMARY, View.FLAMEGRAPH, busy_share, function, context)


def _has_enough_cpu_samples(snapshot: Snapshot) -> bool:
    """Return whether the samples can tell which function uses the CPU, or that none stands out."""
    if snapshot.profile.total >= MIN_SAMPLES_FOR_SHARE:
        return True
    return snapshot.named_profile().total >= MIN_SAMPLES_FOR_SHARE


def _event_hotspot(snapshot: Snapshot) -> EventHotspot | None:
    """Name the function with the most samples, if they are of an event that is not time."""
    samples = snapshot.other_event
    if samples is None or sum(samples.named.counts.values()) < MIN_SAMPLES_FOR_SHARE:
        return None
    table, counts = samples.named.table, samples.named.counts
    functions = program_functions(table, counts) or listed_functions(table, counts)
    if not functions:
        return None
    hotspot = EventHotspot.among(samples.event, functions)
    [function] = snapshot.stacks.locator.locate([hotspot.function], samples.named.counts)
    return replace(hotspot, function=function)


def _unknown_requests(snapshot: Snapshot, busy_share: float) -> RequestsUnknown | None:
    """Keep a server that seems idle from being called so, unless its requests were measured."""
    traffic, processes = snapshot.traffic, snapshot.program.processes
    listens = any(process.is_server or process.has_unix_listener for process in processes)
    if not listens or busy_share >= MAX_MOSTLY_IDLE_SHARE:
        return None
    if traffic is None:
        if (status := snapshot.why_untraced) is not None:
            return RequestsUnknown(busy_share, status.reason, status.fix)
        if busy_share >= MAX_IDLE_SHARE:
            return None
        return RequestsUnknown(busy_share, "Requests were not traced in this run.")
    if traffic.multiplexed and traffic.total.max is None:
        return RequestsUnknown(busy_share, multiplexed=traffic.multiplexed)
    return None


def _brief_children(snapshot: Snapshot) -> BriefChildren | None:
    """Keep a wrapper from being called idle while children that only perf has seen do its work."""
    children = snapshot.children
    samples = sum(children.profile.counts.values())
    other_samples = sum(snapshot.profile.counts.values())
    if samples < MIN_SAMPLES_OF_BRIEF_CHILDREN or samples <= other_samples:
        return None
    if not children.commands:
        return None
    function = children.function or main_function(children.profile.table, children.profile.counts)
    return BriefChildren(children.commands, samples / (samples + other_samples), function)


def _find_sleep(snapshot: Snapshot) -> tuple[AppFunction | None, float]:
    """Return the application function that sleeps between rounds of work, and its share of time."""
    if snapshot.program.is_server:
        return None, 0.0  # A server's sleeping threads are housekeeping.
    idle = (piece for piece in snapshot.breakdown.slices if piece.state is ThreadState.IDLE)
    sleeps = [
        piece for piece in idle if piece.is_sleep and piece.traits.origin >= CodeOrigin.ENTRY_POINT
    ]
    frame = majority(sleeps, lambda piece: piece.traits.function)
    if frame is None:
        return None, 0.0
    function = AppFunction(frame.function, frame.file, frame.line)
    return snapshot.stacks.locate(function, sleeps), snapshot.program.share_of_thread_time(sleeps)
