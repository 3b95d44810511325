"""Findings of a cluster: its slowest requests, and nodes that are down or behind."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvtop.analysis.findings.finding import Finding
from kvtop.analysis.findings.limits import MORE_CPUS
from kvtop.analysis.requests.tail_latency import Explanation
from kvtop.events import HoldKind, Marker, MarkerKind, NodeState, NodeStatus, pid_on_host
from kvtop.state.run_state import Store
from kvtop.util.formatting import listing, span

_REMEDIES = {
    HoldKind.FDATASYNC: "use a faster disk, or find out who else writes to it",
    HoldKind.GC: "keep fewer objects, or collect less often",
    HoldKind.APPLY: "make the commands cheaper: what is applied holds up all others",
    HoldKind.SNAPSHOT: "take snapshots less often",
    HoldKind.NO_CPU: MORE_CPUS,
    HoldKind.NO_LEADER: "see why the leader left, in the logs",
    HoldKind.PAUSED: "find out who sent it SIGSTOP",
    HoldKind.CODE: "hand it to another thread or process",
    HoldKind.BLOCKED: "hand the call to a thread, or use its asynchronous form",
    HoldKind.GIL: "hand its work to another process",
    HoldKind.LARGE: "split it, or keep it elsewhere",
    HoldKind.NETWORK: "ss -ti shows which connections send again",
    HoldKind.QUEUE: "send fewer requests at a time, or give it more CPU time",
    HoldKind.STEP: "see what the program does there",
}


def slow_requests(why: Explanation, found: Iterable[Finding]) -> Finding | None:
    """What the slowest requests waited for; a full machine is told once."""
    is_told = why.kind is HoldKind.NO_CPU and any(one.kind == "cpu-wait" for one in found)
    if why.kind is None or is_told:
        return None
    # What else is found is the reason for a queue.
    share = why.share + (why.kind is HoldKind.QUEUE)
    return Finding("requests", why.text, share, "slow_requests", _REMEDIES[why.kind])


def majority(nodes: Mapping[str, NodeStatus], markers: Iterable[Marker] = ()) -> Finding | None:
    """So many nodes are down that the others can elect no leader; ``markers`` may say why."""
    down = sorted(name for name, node in nodes.items() if node.state is NodeState.DOWN)
    if 2 * len(down) < len(nodes) or not down:
        return None
    are = "is" if len(down) == 1 else "are"
    text = f"{listing(down)} {are} down: without a majority of the nodes nothing is written"
    ends = {one.label: one for one in markers if one.kind in (MarkerKind.EXIT, MarkerKind.KILL)}
    exits = [end.text for name in down if (end := ends.get(name)) and end.kind is MarkerKind.EXIT]
    if exits:
        text = f"{listing(down)} {are} down, and nothing is written: {exits[0]}"
    return Finding("majority", text, 3.0, "time_map", "start them again")


def _lag(store: Store, name: str) -> tuple[float, float, bool] | None:
    """How many seconds and entries a follower is behind, and whether it moves at all.

    None if that began in the last ten seconds, or gets less.
    """
    cluster, leader = store.cluster, store.cluster.leader
    if leader is None or name == leader:
        return None
    now = cluster.nodes[leader].time
    leads, follows = (
        [(time, commit) for time, commit in cluster.commits[one].since(0.0) if commit is not None]
        for one in (leader, name)
    )
    led = [commit for time, commit in leads if time <= now - 10]
    followed = [commit for time, commit in follows if time <= now - 10]
    if not led or not followed:
        return None
    last = follows[-1][1]
    entries, entries_before = leads[-1][1] - last, led[-1] - followed[-1]
    since = next((time for time, commit in leads if commit > last), now)
    if now - since < 10 or entries < entries_before:
        return None
    return now - since, entries, last > followed[-1]


def left_behind(store: Store) -> Finding | None:
    cluster = store.cluster
    late = {name: lag for name in cluster.nodes if (lag := _lag(store, name)) is not None}
    if not late:
        return None
    name, (seconds, entries, moves) = max(late.items(), key=lambda one: one[1])
    node, usage = cluster.nodes[name], cluster.usage.get(name)
    how = "cannot keep up and is" if moves else "takes no new entries and is"
    remedy = "see its log, disk and CPU"
    if usage is not None and usage.status == "stopped":
        how, remedy = "is stopped and", f"kill -CONT {pid_on_host(usage.pid)} lets it run"
    elif node.commit is None:
        how = "does not answer and may be"
    up = [one for one in cluster.nodes.values() if one.state is NodeState.UP]
    spare = sum(one.name not in late for one in up) - len(cluster.nodes) // 2 - 1
    lose = f"can lose only {spare} more" if spare > 0 else "cannot lose another node"
    behind = f"{name} {how} {span(seconds)} ({entries:,.0f} entries) behind"
    return Finding("behind", f"{behind}: the cluster {lose}; {remedy}", 1.5, "time_map", remedy)
