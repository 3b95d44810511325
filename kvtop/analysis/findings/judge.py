"""Why is it slow? Sentences, each with its figure and, where it is known, its function and line.

All rules are run, and what costs most time comes first.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace

from kvtop.analysis.app_frames import OwnStacks, main_suspect
from kvtop.analysis.cluster_diagnosis import (
    ClientImpact,
    ClusterDiagnoser,
    ClusterDiagnosis,
    ClusterFinding,
)
from kvtop.analysis.findings.answer import Diagnosis
from kvtop.analysis.findings.cluster import slow_requests, with_current_state
from kvtop.analysis.findings.finding import Finding, Findings, named
from kvtop.analysis.findings.limits import growth, limits, machine_lacks
from kvtop.analysis.findings.reasons import Processes
from kvtop.analysis.message import Message
from kvtop.analysis.requests.blocking_thread import explain_store
from kvtop.analysis.wall_time.breakdown import Accountant
from kvtop.analysis.wall_time.process_totals import add_up
from kvtop.config.crash_log import report_defect
from kvtop.events import WALL_CLOCK, FunctionPlace, Health, pid_on_host
from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import Sampled
from kvtop.profile.owners import Owner, owner
from kvtop.profile.ring import Filter, host_of
from kvtop.profile.scope import Scope
from kvtop.state.run_state import Store
from kvtop.util.formatting import plural

MAX_FINDINGS = 3
_MIN_SECONDS_TO_JUDGE = 4.0
_SECONDS_UNTIL_SURE = 10.0


class Judge:
    """Judges a store again and again; remembers whose function each stack is in."""

    def __init__(
        self,
        store: Store,
        look_into: Callable[[Frame], object] = lambda frame: None,
        stacks: OwnStacks | None = None,
        over: bool = False,
    ) -> None:
        """``look_into`` is told the compiled functions whose place in the source should be found;
        ``over``: nothing more is measured."""
        self.store = store
        self._over = over
        self._look_into = look_into
        self.stacks = stacks or OwnStacks(store.table)
        self.accountant = Accountant(store)
        self._last: tuple[Finding, ...] = ()
        """What was said: the problems, or where the time goes."""
        self._latest: tuple[object, Findings] = None, Findings()
        self._cluster = ClusterDiagnoser(store)
        self._settled_at = ClusterDiagnosis().settled_at

    def revision(self, scope: Scope) -> object:
        """Changes when there may be news; at once if the state of a cluster changes."""
        return self._window_revision(scope), self._current_state(scope)

    def _window_revision(self, scope: Scope) -> object:
        """Changes every second at first, later every five seconds."""
        machine = self.store.activity.machine
        if not machine:
            return scope, None
        since = machine[-1].time - self.store.info.started
        return scope, since if since < 15 else since // 5

    def latest(self, scope: Scope) -> Findings:
        """As `findings`, judged again where there may be news."""
        cluster = self._current_state(scope)
        revision = self._window_revision(scope)
        if revision != self._latest[0]:
            self._latest = revision, self._window_findings(scope, cluster)
        elif cluster.settled_at != self._settled_at:
            # They describe the time before a fault. Judging again now would delay showing it.
            self._latest = revision, replace(self._latest[1], found=())
        self._settled_at = cluster.settled_at
        return with_current_state(self._latest[1], cluster)

    def findings(self, scope: Scope) -> Findings:
        cluster = self._current_state(scope)
        return with_current_state(self._window_findings(scope, cluster), cluster)

    def _current_state(self, scope: Scope) -> ClusterDiagnosis:
        try:
            return self._cluster.diagnose() if scope.range is None else ClusterDiagnosis()
        except Exception as error:
            message = Message("Internal error in the cluster diagnosis", report_defect(error))
            return ClusterDiagnosis((ClusterFinding("internal-error", message),))

    def _window_findings(self, scope: Scope, cluster: ClusterDiagnosis) -> Findings:
        """A defect ends the judgement and nothing else."""
        try:
            return self._findings(scope, cluster)
        except Exception as error:
            return Findings(missing=f"a defect of kvtop: {report_defect(error)}", failed=True)

    def _findings(self, scope: Scope, cluster: ClusterDiagnosis) -> Findings:
        store, is_range = self.store, scope.range is not None
        start, end = self._bounds(scope)
        if start is None or end is None or not store.activity.machine:
            return Findings(missing="looking")
        over = self._over or is_range or not store.targets
        # A live diagnosis leaves out what led to the last fault: that may have been undone.
        recent = start if over else max(start, cluster.settled_at)
        impact = ClientImpact.THROUGHPUT if is_range else self._cluster.client_impact(recent, end)
        hosts = [self._judge(host, start, end, over, impact) for host in store.info.hosts or ("",)]
        busiest = max(hosts, key=lambda host: host.account.seconds)
        seconds = max(host.seconds for host in hosts)
        requests = explain_store(store, start, end)
        found = [one for host in hosts for one in host.found]
        if any(host.fact for host in hosts) and impact is not ClientImpact.NONE:
            why = requests if recent == start else explain_store(store, recent, end)
            found += filter(None, [slow_requests(why, found)])
        if store.info.has_cluster and seconds < _SECONDS_UNTIL_SURE and not self._over:
            found = []  # too early: nodes that start look like nodes with problems
        problems = settled(self._last, ranked(found))
        fact = next(iter(settled(self._last, [busiest.fact] if busiest.fact else [])), None)
        self._last = problems or ((fact,) if fact else ())
        problems = _with_cpu_wait(problems)
        samples = plural(len(store.ring) or len(store.spied), "sample")
        if over and seconds < _MIN_SECONDS_TO_JUDGE and not is_range:
            short = f"; measured for only {seconds:.1f} s ({samples})"
            first = [replace(one, text=one.text + short) for one in problems[:1]]
            problems = *first, *problems[1:]
            fact = fact and replace(fact, text=fact.text + short)
        missing = "" if is_range else next(iter(self._stopped().values()), "")
        if not missing and seconds < _SECONDS_UNTIL_SURE:
            if not over:
                missing = f"looking: {seconds:.0f} of {_SECONDS_UNTIL_SURE:.0f} s"
            elif busiest.fact is None:
                missing = f"too short to judge: {samples}"
        return Findings(problems, missing, fact, busiest.account, requests, seconds)

    def _bounds(self, scope: Scope) -> tuple[float | None, float | None]:
        """The time to judge, None where nothing was measured yet."""
        store, machine = self.store, self.store.activity.machine
        newest = machine[-1].time if machine else None
        if store.ended is not None:
            # perf saw it to its very end.
            newest = max(store.ended, store.ring.last_time or 0.0)
        start, end = scope.bounds(newest)
        if start is not None and store.info.has_cluster and scope.range is None:
            # What nodes do at their start is not what they do.
            start = max(start, store.info.started + 4.0)
        return start, end

    def _judge(
        self, host: str, start: float, end: float, over: bool, impact: ClientImpact
    ) -> Findings:
        """What is found on one host, '' where there is but one; ``over``: no more is to come."""
        store = self.store
        activities = [
            activity
            for intervals in store.activity.processes.values()
            if not host or host_of(intervals[-1].label) == host
            if (activity := add_up(intervals, start, end)) is not None
        ]
        seconds = max((one.seconds for one in activities), default=0.0)
        shortest, stopped = 0.0 if over else _MIN_SECONDS_TO_JUDGE, self._stopped()
        judged = tuple(a for a in activities if a.seconds >= shortest and a.label not in stopped)
        if not judged or (not over and seconds < _SECONDS_UNTIL_SURE and self._spy_is_late()):
            return Findings(seconds=seconds)
        samples = Filter(start, end, pids=frozenset(one.pid for one in judged))
        account = self.accountant.account(judged, start, end)
        counts = store.ring.fold(samples)
        starts_others = any(one.total(lambda interval: interval.children) for one in judged)
        children = self._children(samples, host) if starts_others else ()
        processes = Processes(judged, Sampled(store.table, counts), *children)
        said = [one for one in self._last if one.host == host]
        before = min(said, key=lambda one: one.kind == "cpu-wait", default=None)
        answer = Diagnosis(self.accountant, account, processes, self.stacks, self._place_of, before)
        # What nodes of a cluster wait for, they tell themselves: `slow_requests`.
        is_cluster = store.info.has_cluster
        problems = answer.problems() if impact is ClientImpact.THROUGHPUT else []
        found = [one for one in problems if not is_cluster or one.kind != "network"]
        for one in judged:
            name = one.label if len(judged) > 1 else "the program"
            found += [*limits(one, name), *growth(one, "libjvm.so" in processes.sampled.objects)]
        machine = [m for m in store.activity.machine if m.host == host and start <= m.time <= end]
        if machine and answer.is_waited_for and impact is not ClientImpact.NONE:
            found += machine_lacks(machine, processes)
        fact, *found = (replace(one, host=host) for one in (answer.fact(), *found))
        return Findings(tuple(found), fact=fact, account=account, seconds=seconds)

    def _children(self, of: Filter, host: str) -> tuple[str, Sampled]:
        """``cut, tr`` or ``python3 in resize (photos.py:12)``: the processes that lived too short
        to be judged, and their samples."""
        others = replace(of, pids=None, labels=frozenset([host]) if host else None)
        cpu, stacks, pids = Counter[str](), Counter[int](), set[int]()
        for origin, counts in self.store.ring.folds(others).items():
            if origin.pid not in (of.pids or ()) and not origin.comm.startswith(":"):
                cpu[origin.comm] += sum(counts.values())
                stacks.update(counts)
                pids.add(origin.pid)
        names = ", ".join(name for name, n in cpu.most_common(3) if n >= 0.1 * cpu.total())
        looks = replace(others, pids=frozenset(pids), events=frozenset((WALL_CLOCK,)))
        where = main_suspect(self.stacks.functions(self.store.spied.fold(looks)))
        if where is not None and owner(where.frame) >= Owner.ENTRY:
            names += f" in {named(where)}"
        return names, Sampled(self.store.table, stacks)

    def _spy_is_late(self) -> bool:
        """Whether py-spy, which alone names Python's functions, is yet to look at all threads."""
        spy = self.store.collectors.get("py-spy")
        works = spy is not None and spy.health in (Health.STARTING, Health.OK)
        return works and WALL_CLOCK not in self.store.spied.events

    def _place_of(self, frame: Frame) -> FunctionPlace | None:
        self._look_into(self.store.sampled_as(frame))
        return self.store.places.get((frame.symbol, frame.object))

    def _stopped(self) -> dict[str, str]:
        """By label, what to do about the targets that do nothing because a signal stopped them."""
        return {
            label: f"{label} is stopped: kill -CONT {pid_on_host(usage.pid)} lets it run"
            for label, usage in self.store.cluster.usage.items()
            if usage.status == "stopped" and label in self.store.targets
        }


def ranked(found: Iterable[Finding]) -> tuple[Finding, ...]:
    """What costs most first; of several processes with one cause the worst, and on which hosts."""
    found = sorted(found, key=lambda one: -one.share)
    # What comes of a function's computing says more than that it computes.
    told = {("cpu", one.function.frame) for one in found if one.kind != "cpu" and one.function}
    alike = defaultdict[object, list[Finding]](list)
    for one in found:
        if one.identity not in told:
            alike[one.identity].append(one)
    return tuple(_with_hosts(*same) for same in alike.values())


def _with_cpu_wait(problems: tuple[Finding, ...]) -> tuple[Finding, ...]:
    """One sentence says where the program's own time goes and that others take its CPUs."""
    first, kinds = problems[:2], [one.kind for one in problems[:2]]
    # What a cluster's slow requests waited for is a sentence that another screen shows, too.
    if len(first) < 2 or "cpu-wait" not in kinds or "requests" in kinds or first[0].host:
        return problems
    own = first[1 - kinds.index("cpu-wait")]
    text = "; ".join(one.text for one in first)
    return replace(own, text=text, kind=kinds[0], share=first[0].share), *problems[2:]


def _with_hosts(worst: Finding, *others: Finding) -> Finding:
    hosts = dict.fromkeys(one.host for one in others if one.host != worst.host)
    also = f" (also {', '.join(hosts)})" if hosts else ""
    return replace(worst, text=f"{worst.host}{also}: {worst.text}") if worst.host else worst


def settled(before: Iterable[Finding], now: Iterable[Finding]) -> tuple[Finding, ...]:
    """What is found now, in the order of before unless one clearly costs more than another, and in
    the same words while their figures hardly move."""
    shown = {one.identity: one for one in before}
    places = {identity: at for at, identity in enumerate(shown)}
    items = sorted(now, key=lambda one: places.get(one.identity, len(places)))
    for end in range(1, len(items)):
        for at in range(end, 0, -1):
            if items[at].share <= 1.25 * items[at - 1].share:
                break
            items[at - 1], items[at] = items[at], items[at - 1]
    return tuple(_steady(shown.get(one.identity, one), one) for one in items)


_VARYING = re.compile(r"[\d,.]+| … [^;:,]+")
"""What may differ between two equal sentences: figures, and the inner call in "outer … inner"."""
_SHARE = re.compile(r"\d+ %")
_FIGURE = re.compile(r"(?<![:\d,.])\d[\d,]*(?:\.\d+)?")
"""Not the number of a line, of which the busiest changes places with the next."""


def _steady(before: Finding, now: Finding) -> Finding:
    """Keep the sentence of before, with the newest shares, unless words or figures have changed."""
    figures = [
        [float(figure.replace(",", "")) for figure in _FIGURE.findall(one.text)]
        for one in (before, now)
    ]
    same = _VARYING.sub("", before.text) == _VARYING.sub("", now.text)
    if not same or any(abs(a - b) > max(2, b / 10) for a, b in zip(*figures, strict=False)):
        return now
    shares = iter(_SHARE.findall(now.text))
    text = _SHARE.sub(lambda old: next(shares, old[0]), before.text)
    return replace(now, text=text, function=before.function, detail=before.detail)
