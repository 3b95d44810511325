"""The wording for the slow requests to kvtop's own Raft cluster, and for their causes."""

from __future__ import annotations

from kvtop.analysis.requests.cluster_stalls import Explanation
from kvtop.analysis.requests.evidence import (
    Affected,
    CommonStall,
    DiskBoundWrites,
    Evidence,
    LeaderChange,
    SaturatedLeader,
    SlowStage,
)
from kvtop.analysis.requests.stages import ClusterRequest, Request
from kvtop.diagnosis.wording.base import Message, narrow_headline
from kvtop.model.events import STALL_NAMES, StallCause, ThreadState
from kvtop.util.formatting import duration_text, plural

_STALLS = {
    ThreadState.DISK: "fdatasync on {process} stalled for {time}",
    StallCause.GC: "garbage collection on {process} took {time}",
    StallCause.APPLY: "applying entries on {process} took {time}",
    StallCause.SNAPSHOT: "a snapshot blocked {process} for {time}",
    ThreadState.RUNNABLE: "requests waited {time} for a CPU",
    StallCause.NO_LEADER: "requests waited {time} for a new leader",
    ThreadState.STOPPED: "{process} was paused for {time}",
    StallCause.CODE: "other code blocked the event loop of {process} for {time}",
    StallCause.BLOCKED: "a blocking call stalled {process} for {time}",
    ThreadState.GIL: "another thread of {process} held the GIL for {time}",
    StallCause.LARGE: "a large value blocked {process} for {time}",
    StallCause.NETWORK: "TCP retransmits to {process} cost {time}",
    StallCause.QUEUE: "requests queued at {process} for {time}",
}
RECOMMENDATIONS = {
    ThreadState.DISK: "use a faster disk, or find out what else writes to it",
    StallCause.GC: "keep fewer objects, or collect less often",
    StallCause.APPLY: "make commands cheaper to apply: each one delays all others",
    StallCause.SNAPSHOT: "take snapshots less often",
    ThreadState.RUNNABLE: "stop other programs, or add CPUs",
    StallCause.NO_LEADER: "read the old leader's log to see why it was lost",
    ThreadState.STOPPED: "find out what sent it SIGSTOP",
    StallCause.CODE: "move that code to another thread or process",
    StallCause.BLOCKED: "move the call to a thread, or use its asynchronous form",
    ThreadState.GIL: "move that thread's work to another process",
    StallCause.LARGE: "split the value, or store it elsewhere",
    StallCause.NETWORK: "run ss -ti to see which connections retransmit",
    StallCause.QUEUE: "send fewer concurrent requests, or give the leader more CPU time",
}


def describe_explanation(explanation: Explanation) -> Message:
    """Describe the common cause of the slow requests, or else the slowest request.

    The message is empty if there were no requests.
    """
    if explanation.evidence is not None:
        return describe(explanation.evidence)
    if not explanation.requests:
        return Message()
    slowest = explanation.requests[0]
    if isinstance(slowest, Request):
        # `slow_count` leaves these out. Their route's table judges them.
        return Message(describe_slowest(slowest))
    return Message(_unexplained(slowest, explanation.slow_count))


def describe_slowest(request: Request) -> str:
    """Return a line about the slowest measured request, which does not say whether it is slow."""
    verb = "has waited" if request.is_unanswered else "took"
    return f"The slowest request that was examined {verb} {duration_text(request.seconds)}"


def describe(evidence: Evidence) -> Message:
    """Describe the common cause of slow requests."""
    match evidence:
        case CommonStall():
            return _common_stall(evidence)
        case LeaderChange():
            return _leader_change(evidence)
        case SlowStage():
            return _slow_stage(evidence)
        case DiskBoundWrites():
            return _disk_bound_writes(evidence)
        case SaturatedLeader():
            return _saturated_leader(evidence)


def _unexplained(slowest: ClusterRequest, slow_requests: int) -> str:
    """Return a line about the slowest request, for when there is no common cause."""
    took = f"the slowest took {duration_text(slowest.seconds)}"
    if not slow_requests:
        return f"No slow requests; {took}"
    longest = f"{slowest.longest_stage_title}: {duration_text(slowest.longest_stage.seconds)}"
    return f"{plural(slow_requests, 'slow request')}; {took} ({longest})"


def _common_stall(stall: CommonStall) -> Message:
    template, time = _STALLS[stall.kind], duration_text(stall.affected.delay_seconds)
    headline = narrow_headline(
        "p99 spike: " + template.format(process=" or ".join(stall.processes), time=time),
        "p99 spike: " + template.format(process=stall.processes[0], time=time),
    )
    return Message(headline, _impact(stall.affected), RECOMMENDATIONS[stall.kind])


def _leader_change(change: LeaderChange) -> Message:
    election = change.election or "a new leader was elected"
    detail = _impact(change.affected)
    if change.fault:
        cause = f"Leader {change.fault}"
    elif change.stall is not None:
        stalled = f"stalled for {duration_text(change.stall_seconds)}"
        cause = f"Leader {change.old_leader} {stalled} ({STALL_NAMES[change.stall]})"
    else:
        cause = f"Leader {change.old_leader} lost"
    headline = narrow_headline(f"{cause}; {election}", cause)
    if election not in headline:
        detail = f"Then {election}. {detail}"
    return Message(headline, detail, RECOMMENDATIONS[change.stall or StallCause.NO_LEADER])


def _slow_stage(slow: SlowStage) -> Message:
    spent = f'Slow requests spend {duration_text(slow.affected.delay_seconds)} in "{slow.stage}"'
    headline = narrow_headline(f"{spent} on {slow.process}" if slow.process else spent, spent)
    return Message(headline, _impact(slow.affected))


def _disk_bound_writes(writes: DiskBoundWrites) -> Message:
    return Message(
        f"Writes are disk-bound: fdatasync takes {writes.share_of_latency:.0%} of their latency",
        "A write completes only when a majority of the nodes has synced it.",
        RECOMMENDATIONS[ThreadState.DISK],
    )


def _saturated_leader(saturated: SaturatedLeader) -> Message:
    latency = duration_text(saturated.latency_seconds)
    return Message(
        narrow_headline(f"Leader {saturated.leader} is saturated: requests take {latency}"),
        f"The leader's event loop runs {saturated.cpu_share:.0%} of the time, "
        f"and waits for a CPU for {saturated.run_queue_share:.0%}.",
        RECOMMENDATIONS[StallCause.QUEUE],
    )


def _impact(affected: Affected) -> str:
    if affected.slow_requests == 1:
        which = f"One {affected.operation}"
    else:
        which = f"{affected.count} of the {affected.slow_requests} slowest {affected.operation}s"
    delay, latency = duration_text(affected.delay_seconds), duration_text(affected.latency_seconds)
    return f"{which} spent {delay} of {latency} on this."
