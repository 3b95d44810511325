"""Gives the stages of a replicated store's request their phases, such as replication or apply.

`replication` finds the periods of these phases, and `member_activity` the threads that work in
them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby

from msgspec.structs import replace

from kvtop.analysis.requests.awaited_calls import sleeps_through, task_outsleeps
from kvtop.analysis.requests.member_activity import (
    all_work,
    awaited_work,
    resumes_by_timer,
    split_by_work,
)
from kvtop.analysis.requests.observed import (
    BatchIndex,
)
from kvtop.analysis.requests.replication import (
    PAUSES,
    AwaitedPeers,
    Cut,
    cuts_of,
)
from kvtop.analysis.requests.stages import (
    NO_THREAD,
    PARKED_STATES,
    Phase,
    RequestThread,
    Stage,
    Work,
    measured_stage,
)
from kvtop.analysis.requests.wait_chain import (
    Chain,
    stage_of,
)
from kvtop.model.events import (
    ObservedExchange,
    ThreadInterval,
    ThreadState,
)
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW

_PHASES_IN_MEMBER = Phase.WORKING, Phase.UNKNOWN, Phase.REPLICATION, Phase.APPLY
"""The phases in which a replicated request is waiting for a known cluster member, so that member's
work can explain the time.
"""
_MAX_WAIT_IN_PERIODS = 1.25
"""The longest wait that is attributed to a periodic timer, as a multiple of its period. Timers fire
a little late."""


ExplainByServer = Callable[[Chain, ObservedExchange, RequestThread, float, float], Iterator[Stage]]


class ReplicatedStages:
    """Corrects the stages that `Attributor` has made, for requests that wait for peers."""

    def __init__(
        self,
        index: BatchIndex,
        peers: Mapping[int, AwaitedPeers],
        periods: Mapping[int, float],
        explain_by_server: ExplainByServer,
    ) -> None:
        """``explain_by_server`` yields what a peer did during a call."""
        self._index = index
        self._peers = peers
        self._periods = periods
        self._explain_by_server = explain_by_server

    def cuts(self, request: ObservedExchange, stages: Sequence[Stage]) -> Iterator[Cut]:
        """Yield a request's replication periods: before, during and after its calls to peers.

        This includes the periods of earlier requests that occupied its thread before it was read.
        """
        peers = self._peers.get(request.pid)
        if not peers or self._starts_sleep(request, stages):
            return
        ahead = self._index.on_thread(request.first_thread, request.began, request.read, False)
        for served in *(other for other in ahead if other.ended <= request.read), request:
            cuts = list(cuts_of(served, self._index, peers))
            replicating = (cut.call for cut in cuts if cut.phase is Phase.REPLICATION)
            if not any(self.sleeps_through(served, call) for call in replicating):
                yield from cuts

    def sleeps_through(self, request: ObservedExchange, call: ObservedExchange) -> bool:
        """Return whether a request waits for a timeout during a call, and not for the response."""
        if sleeps_through(self._index, request, call):
            return True
        peers = self._peers.get(request.pid)
        is_to_peer = peers is not None and call.endpoint in peers.addresses
        # A timer that paces all replies is not a sleep of this request.
        if not is_to_peer or request.pid in self._periods:
            return False
        return task_outsleeps(self._index, request, call)

    def _starts_sleep(self, request: ObservedExchange, stages: Sequence[Stage]) -> bool:
        """Return whether a request contains exactly one sleep, which the request itself triggered.

        That sleep is then the cause, even if a heartbeat is sent during it. Very short sleeps do
        not count, because runtimes such as Go's use them to back off.
        """
        sleeps = [
            stage
            for stage in stages
            if stage.work.state is ThreadState.SLEEP and stage.seconds >= MIN_SECONDS_TO_FOLLOW
        ]
        if len(sleeps) != 1:
            return False
        [first, *_] = self._index.intervals(sleeps[0].work.thread, request.began, request.ended)
        return first.is_on_futex or sleeps[0].phase is Phase.WORKING

    def divided(
        self, request: ObservedExchange, stages: Iterable[Stage], cuts: Sequence[Cut]
    ) -> Iterator[Stage]:
        """Yield the stages with the phases of ``cuts``, and with the work that fills them."""

        def without_guess(stage: Stage) -> Stage:
            is_unread = stage.ended <= request.read
            return stage if is_unread else self._without_goroutine_guess(stage)

        stages = list(map(without_guess, stages))
        for cut in cuts:
            stages = list(self._with_cut(request, stages, cut))
        calls = list(dict.fromkeys(cut.call for cut in cuts))
        work = awaited_work(self._index, request, calls)
        for served in filter(None, map(self._index.other_end, calls)):
            work += awaited_work(self._index, served)
        return self._with_work_of_members(request, map(without_guess, stages), work)

    def _without_goroutine_guess(self, stage: Stage) -> Stage:
        """Forget what a Go member's thread did during a stage, since it may run any goroutine."""
        work = stage.work
        if stage.phase not in _PHASES_IN_MEMBER or stage.hops or work.state is ThreadState.UPSTREAM:
            return stage
        if not self._index.has_goroutines(work.pid):
            return stage
        waiting = Work(ThreadState.WAITING, work.process, work.pid, work.thread)
        return measured_stage(stage.phase, (), waiting, (stage.began, stage.ended), NO_THREAD)

    def _with_cut(
        self, request: ObservedExchange, stages: Iterable[Stage], cut: Cut
    ) -> Iterator[Stage]:
        """Yield the stages, giving the phase of ``cut`` to each stage that it explains.

        ``cut`` is a period before, during or after a replication call to a peer.
        """
        nobody = Work(ThreadState.UNOBSERVED, self._index.process_name(request.pid), request.pid)
        explains = partial(cut.explains, peers=self._peers[request.pid].addresses)
        for is_explained, group in groupby(cut.split(stages), explains):
            parts = list(group)
            if not is_explained:
                yield from parts
                continue
            if cut.phase is Phase.REPLICATION:
                times = parts[0].began, parts[-1].ended
                parts = list(self._explain_by_server(Chain(request), cut.call, NO_THREAD, *times))
            for part in parts:
                work = part.work
                # Only the pause of the thread that will send shows where the timer is.
                is_timer = work.thread == cut.call.first_thread and work.state in PAUSES
                if cut.phase in (Phase.HEARTBEAT, Phase.UNSENT) and not is_timer:
                    work = nobody
                yield measured_stage(cut.phase, (), work, (part.began, part.ended), NO_THREAD)

    def _with_work_of_members(
        self, request: ObservedExchange, stages: Iterable[Stage], work: Sequence[ThreadInterval]
    ) -> Iterator[Stage]:
        """Attribute unexplained stages to the ``work`` of the awaited cluster member."""

        def key(stage: Stage) -> tuple[Phase, int] | None:
            is_followed = stage.phase in _PHASES_IN_MEMBER and not stage.hops
            is_idle = stage.work.state in (ThreadState.WAITING, ThreadState.UNOBSERVED)
            return (stage.phase, stage.work.pid) if is_followed and is_idle else None

        for phase_and_pid, group in groupby(stages, key):
            if phase_and_pid is None:
                yield from group
                continue
            phase, pid = phase_and_pid
            parts = list(group)
            times = parts[0].began, parts[-1].ended
            until = request.responded if phase is Phase.APPLY else times[1]
            has_timer = phase in (Phase.REPLICATION, Phase.APPLY) and resumes_by_timer(
                self._index, pid, times[0], until
            )
            waiting = Work(
                ThreadState.WAITING, self._index.process_name(pid), pid, parts[0].work.thread
            )
            # Before the call, the work may be for other requests, and so is not the request's own.
            busy_phase = Phase.BLOCKED if phase in (Phase.WORKING, Phase.UNKNOWN) else phase
            chain = Chain(request, busy_phase, threads=(request.last_thread,))
            of_member = (interval for interval in work if interval.pid == pid)
            for start, end, working in split_by_work(of_member, *times):
                if working is not None:
                    yield stage_of(self._index, chain, working)
                elif has_timer:
                    yield from self._with_timer(phase, waiting, start, end)
                else:
                    yield measured_stage(phase, (), waiting, (start, end), NO_THREAD)

    def _with_timer(self, phase: Phase, work: Work, began: float, ended: float) -> Iterator[Stage]:
        """Yield a wait for a timer, except while a thread does work that may have been awaited."""
        others = all_work(self._index, work.pid, began, ended)
        for start, end, other in split_by_work(others, began, ended):
            waiting = work if other else replace(work, state=ThreadState.TIMER)
            yield measured_stage(phase, (), waiting, (start, end), NO_THREAD)

    def with_wait_for_tick(
        self, request: ObservedExchange, stages: Sequence[Stage], is_divided: bool
    ) -> Iterator[Stage]:
        """Attribute an unexplained wait to the periodic timer that triggers the replies.

        A wait clearly longer than the timer's period must have another cause too, and is left
        unchanged. If ``is_divided``, the request was split at its replication calls, and only the
        wait after the commit counts.
        """
        phases = (Phase.APPLY,) if is_divided else (Phase.WORKING, Phase.UNKNOWN)

        def is_waiting(stage: Stage) -> bool:
            is_idle = stage.work.state in (*PARKED_STATES, ThreadState.UNOBSERVED)
            return is_idle and stage.phase in phases

        max_seconds = _MAX_WAIT_IN_PERIODS * self._periods[request.pid]
        fits_period = sum(stage.seconds for stage in stages if is_waiting(stage)) <= max_seconds
        for stage in stages:
            if fits_period and is_waiting(stage):
                work = replace(stage.work, state=ThreadState.TIMER)
                stage = measured_stage(Phase.APPLY, (), work, (stage.began, stage.ended), NO_THREAD)
            yield stage
