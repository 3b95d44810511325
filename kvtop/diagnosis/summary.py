"""Chooses the informational finding that says where a program's time goes, or how things stand."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.app_frames import MAX_SELF_SHARE_OF_DISPATCHER, AppFunction, dominant_function
from kvtop.analysis.cluster_health import ClusterCondition
from kvtop.analysis.function_tables import listed_functions, program_functions
from kvtop.analysis.wall_time.slices import main_state, majority
from kvtop.diagnosis.bottleneck import Bottleneck, kernel_bottleneck
from kvtop.diagnosis.cluster_state import ClusterState
from kvtop.diagnosis.context import Context, describe
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.impact import busiest_thread_share
from kvtop.diagnosis.machine_snapshot import MachineSnapshot
from kvtop.diagnosis.model import Kind, LoadVerdict, View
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
    Summary,
    Unobserved,
)
from kvtop.diagnosis.snapshot import MIN_RELEVANT_SHARE, Snapshot
from kvtop.diagnosis.statement import MIN_SAMPLES_FOR_SHARE
from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin

MAX_IDLE_SHARE = 0.005
"""Anything less is shown as 0%."""
MAX_MOSTLY_IDLE_SHARE = 0.15
"""Below this there are so few samples that the hottest library function changes all the time."""
MAX_UNOBSERVED_SHARE = 0.5
"""A program is not called idle if more of one thread's time is unknown."""
MIN_SHARE_OF_HOT_FUNCTION = 0.1
"""A function with less of the work says nothing about the program."""
MIN_SAMPLES_OF_BRIEF_CHILDREN = 5
"""An idle program that runs a small command now and then is still idle."""


def summarize(snapshot: Snapshot, hot_functions: Sequence[Bottleneck]) -> Detection:
    """Return the summary."""
    hotspot = _event_hotspot(snapshot)
    if hotspot is None:
        return _summarize_time(snapshot, hot_functions)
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


def _summarize_time(snapshot: Snapshot, hot_functions: Sequence[Bottleneck]) -> Detection:
    program, active = snapshot.program, snapshot.breakdown.active
    # A mean would let idle threads and processes hide the one that works.
    busy_share = busiest_thread_share(program, active)
    if busy_share < MAX_MOSTLY_IDLE_SHARE:
        hot_functions = [replace(bottleneck, hot_path=None) for bottleneck in hot_functions]
    if not _has_enough_cpu_samples(snapshot):
        hot_functions = [each for each in hot_functions if each.state is not ThreadState.ON_CPU]
    hottest = hot_functions[0] if hot_functions else None

    def detection(
        evidence: Summary, view: View, function: AppFunction | None, context: Context | None
    ) -> Detection:
        return Detection(evidence, Kind.SUMMARY, view, busy_share, function, context)

    sleeper, sleep_share = _find_sleep(snapshot)
    if sleeper is not None and sleep_share > busy_share:
        context = None
        if hottest and busy_share >= MIN_RELEVANT_SHARE and not _is_in(hottest, sleeper):
            context = describe(snapshot, hottest)
        return detection(Sleeping(sleep_share, sleeper), View.WALL_CLOCK, sleeper, context)

    if (unknown := _unknown_requests(snapshot, busy_share)) is not None:
        return detection(unknown, View.WALL_CLOCK, None, None)

    notable = _notable_function(hot_functions, busy_share)
    total = None if snapshot.traffic is None else snapshot.traffic.total
    if total is not None and total.p50 is not None and total.p99 is not None:
        # An event loop is free for the next request while the earlier ones wait.
        occupied = (piece for piece in active if piece.channel is not KernelState.EVENTS)
        busy_share = busiest_thread_share(program, occupied)
        serving = ServesRequests(total.rate, total.p50, total.p99, busy_share, snapshot.main_route)
        if notable is None or _only_hands_out_work(notable):
            return detection(serving, View.SLOW_REQUESTS, None, None)
        return detection(serving, View.FLAMEGRAPH, notable.blamed, describe(snapshot, notable))

    if (children := _brief_children(snapshot)) is not None:
        return detection(children, View.FLAMEGRAPH, children.function, None)

    return _idle_or_busy(snapshot, busy_share, kernel_bottleneck(snapshot) or notable)


def _idle_or_busy(snapshot: Snapshot, busy_share: float, notable: Bottleneck | None) -> Detection:
    unknown = (each for each in snapshot.breakdown.slices if each.state is ThreadState.UNOBSERVED)
    unknown_share = busiest_thread_share(snapshot.program, unknown)
    if busy_share < MAX_MOSTLY_IDLE_SHARE and unknown_share > MAX_UNOBSERVED_SHARE:
        return Detection(Unobserved(unknown_share), Kind.SUMMARY, View.WALL_CLOCK, busy_share, None)
    if busy_share < MAX_IDLE_SHARE:
        idle = Idle(snapshot.has_left_out_processes)
        return Detection(idle, Kind.SUMMARY, View.FLAMEGRAPH, busy_share, None)

    active = snapshot.breakdown.active
    busy = Busy(busy_share, main_state(active) is ThreadState.RUNNABLE)
    if not busy.is_mostly_runnable and (notable is None or notable.state is ThreadState.ON_CPU):
        # Nothing else would explain why the CPU usage is so much lower.
        waits = majority(active, lambda piece: piece.state is not ThreadState.ON_CPU)
        busy = replace(busy, is_mostly_waiting=bool(waits))
    if notable is None:
        if busy_share >= MAX_MOSTLY_IDLE_SHARE and snapshot.profile.objects:
            busy = replace(busy, is_spread_out=_has_enough_cpu_samples(snapshot))
        return Detection(busy, Kind.SUMMARY, View.FLAMEGRAPH, busy_share, None)
    context = describe(snapshot, notable)
    return Detection(busy, Kind.SUMMARY, View.FLAMEGRAPH, busy_share, notable.blamed, context)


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
    functions = snapshot.stacks.app_stacks.functions(children.profile.counts)
    function = children.function or dominant_function(functions)
    return BriefChildren(children.commands, samples / (samples + other_samples), function)


def _is_in(bottleneck: Bottleneck, function: AppFunction) -> bool:
    return bottleneck.function is not None and bottleneck.function.frame == function.frame


def _notable_function(hot_functions: Sequence[Bottleneck], busy_share: float) -> Bottleneck | None:
    """Return the hottest function that is worth naming."""
    for bottleneck in hot_functions:
        assert bottleneck.function is not None
        is_library = code_origin(bottleneck.function.frame) < CodeOrigin.ENTRY_POINT
        if is_library and busy_share < MAX_MOSTLY_IDLE_SHARE:
            continue
        if bottleneck.hot_path is not None and bottleneck.hot_path.is_flat:
            continue
        return bottleneck if bottleneck.share >= MIN_SHARE_OF_HOT_FUNCTION else None
    return None


def _only_hands_out_work(bottleneck: Bottleneck) -> bool:
    """Return whether a hot path ends in a server's own code that does little itself."""
    path = bottleneck.hot_path
    if path is None or path.application_caller is not None:
        return False
    is_library = code_origin(path.end.frame) < CodeOrigin.ENTRY_POINT
    return is_library and path.end.self_share < MAX_SELF_SHARE_OF_DISPATCHER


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
