"""Gives a route's table a row for the time in which its asyncio tasks wait for a worker pool.

The kernel shows how long the requests wait for workers, and the snapshots of the suspended tasks
show who waits. So the first gives the row its time, and the second divides it:

    stages of the requests              snapshots of the tasks        table
    60 ms  on a worker                  45  count_facets, running     60 ms  waiting for the pool
    20 ms  parked, or behind a worker   15  load_page, running          45 ms  count_facets
                                        20  either, queued              15 ms  load_page
                                                                      20 ms  queued for the pool

A queued job is not to blame for its wait, so the queue's row is divided by the running jobs too.

A snapshot does not say which route a task serves. A function is therefore charged to a route only
if the other routes spend too little time in the pool to account for half of its samples. If that
leaves most of the route's jobs without a function, its table stays as it is, and names the
functions that the workers run.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from functools import cached_property, lru_cache
from itertools import chain

from msgspec.structs import replace

from kvtop.analysis.outline.call_paths import call_path
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CHAIN
from kvtop.analysis.requests.event_loops import MAX_DIVIDED_REQUESTS
from kvtop.analysis.requests.samples import MIN_SAMPLES
from kvtop.analysis.requests.stages import Phase, Request, Stage, total_duration
from kvtop.analysis.requests.table import RouteTable, Times
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.pool_waits import cut_stacks, pool_wait
from kvtop.analysis.wall_time.task_waits import MAX_TASKS_OF_SINGLETON, TaskStack
from kvtop.model.events import TASKS, ThreadState
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.run_state import RunState

Tabulate = Callable[[Iterable[Request]], RouteTable]


class PoolTime:
    """The time that the requests of one time range wait for worker pools."""

    def __init__(
        self,
        state: RunState,
        span: SampleFilter,
        requests: Callable[[], Sequence[Request]],
        concurrency: Mapping[str, float],
    ) -> None:
        """``concurrency`` has each route's mean number of open requests."""
        self._state = state
        self._span = span
        self._requests = requests
        self._concurrency = concurrency

    def table(self, requests: Sequence[Request], tabulate: Tabulate) -> RouteTable:
        """Return the table of one route's ``requests``, or of all, with any rows for the pool."""
        places = self._places({request.name for request in requests})
        if not places:
            return tabulate(requests)
        table = tabulate(_in_pool(request, self._parks_for_jobs) for request in requests)
        row = next((row for row in table.rows if row.phase is Phase.POOL), None)
        if row is None:
            return table
        # With few samples, the row has its measured time, but is not divided.
        is_divided = self._running.total() >= MIN_SAMPLES
        reasons = (reason for reason in row.reasons if reason.state is not ThreadState.UNOBSERVED)
        running = dataclasses.replace(
            row,
            state=ThreadState.THREAD,
            behind="",
            reasons=tuple(reasons),
            places=places if is_divided else {},
            awaits_jobs=True,
        )
        rows = tuple(running if other is row else other for other in table.rows)
        table = dataclasses.replace(table, rows=rows)
        queued_share = 1 - self._running.total() / sum(task.samples for task in self._jobs)
        if not is_divided or not queued_share:
            return table
        queue = dataclasses.replace(
            running, phase=Phase.POOL_QUEUE, times=Times(), reasons=(), places=self._running
        )
        return table.with_time_moved(running, queue, queued_share)

    def _places(self, routes: Set[str]) -> Counter[int]:
        """Return the samples of the routes' running jobs by waiting stack; empty if unclear."""
        running, table = self._running, self._state.table
        if not running:
            return Counter()
        by_route = self._waiting_requests(self._parks_for_jobs)
        own_share = sum(by_route[route] for route in routes) / (sum(by_route.values()) or 1.0)
        path_of, by_function = table.cached(call_path), Counter[int | None]()
        for stack, count in running.items():
            by_function[path_of(stack).blamed] += count
        of_others = (1 - own_share) * running.total()
        places = Counter(
            {
                stack: count
                for stack, count in running.items()
                if table.frames(stack) and of_others < by_function[path_of(stack).blamed] / 2
            }
        )
        own_samples = round(own_share * running.total())
        if places.total() <= own_samples / 2:
            return Counter()
        return places + Counter({table.stack_id([]): own_samples - places.total()})

    @cached_property
    def _jobs(self) -> list[TaskStack]:
        """The stacks in which request handlers wait for jobs.

        A range that is too short to have enough snapshots takes those of the whole run.
        """
        jobs = self._jobs_in(self._span)
        is_sparse = sum(task.samples for task in jobs) < MIN_SAMPLES
        return self._jobs_in(SampleFilter()) if is_sparse else jobs

    def _jobs_in(self, span: SampleFilter) -> list[TaskStack]:
        if TASKS not in self._state.runtime_samples.events:
            return []
        stages = (stage for request in self._requests() for stage in _worker_stages(request))
        timeline = timeline_of(self._state)
        return [
            task
            for pid in sorted({stage.work.pid for stage in stages})
            for task in _jobs_of_handlers(self._state.table, timeline.task_stacks(pid, span))
        ]

    @cached_property
    def _running(self) -> Counter[int]:
        """The samples of running jobs by cut stack. A framework's jobs have an empty stack."""
        table, counts = self._state.table, Counter[int]()
        cut = cut_stacks(table, (task.stack for task in self._jobs))
        for task in self._jobs:
            if (wait := table.cached(pool_wait)(task.stack)) and not wait.is_queued:
                counts[cut.get(task.stack, table.stack_id([]))] += task.samples
        return counts

    @cached_property
    def _parks_for_jobs(self) -> bool:
        """Whether the tasks wait for jobs long enough to explain most of the parked time.

        A loop that is already awake needs no wake-up, so the kernel misses the end of many jobs.
        """
        without, including = (self._waiting_requests(parks) for parks in (False, True))
        halfway = (sum(without.values()) + sum(including.values())) / 2
        return sum(task.task_count for task in self._jobs) >= halfway

    def _waiting_requests(self, parks_for_jobs: bool) -> defaultdict[str, float]:
        """Return the mean number of each route's requests that wait for the pool."""
        by_route = defaultdict[str, list[Request]](list)
        for request in self._requests():
            by_route[request.name].append(request)
        waiting = defaultdict[str, float](float)
        for route, requests in by_route.items():
            if any(map(_worker_stages, requests)):
                stages = (_pool_stages(request, parks_for_jobs) for request in requests)
                share = total_duration(chain.from_iterable(stages)) / total_duration(requests)
                waiting[route] = share * self._concurrency.get(route, 0.0)
        return waiting


def _jobs_of_handlers(table: StackTable, tasks: Sequence[TaskStack]) -> list[TaskStack]:
    """Return those of a process's tasks that wait for a job, except for background tasks.

    A background task is one that always exists exactly once, and that no framework has called. The
    handler of a server's only connection looks the same, but then nothing else looks like a
    handler.
    """

    def root(task: TaskStack) -> Frame:
        return table.resolved(task.stack)[0].function

    counts = defaultdict[Frame, float](float)
    for task in tasks:
        counts[root(task)] += task.task_count
    single = {each for each in counts if MIN_SHARE_OF_CHAIN < counts[each] < MAX_TASKS_OF_SINGLETON}
    # A task that only runs to_thread is counted through the task that gathers it.
    jobs = [
        task
        for task in tasks
        if table.cached(pool_wait)(task.stack) and root(task).symbol != "to_thread"
    ]
    has_other_handlers = (
        any(task.traits.is_callback for task in jobs)
        or max(counts.values(), default=0.0) >= MAX_TASKS_OF_SINGLETON
        or len(single.intersection(map(root, jobs))) > 1
    )
    if not has_other_handlers:
        return jobs
    return [task for task in jobs if task.traits.is_callback or root(task) not in single]


@lru_cache(maxsize=MAX_DIVIDED_REQUESTS)
def _worker_stages(request: Request) -> Sequence[Stage]:
    """Return the stages in which a thread that woke the event loop works for a request."""
    return [
        stage for stage in request.stages if stage.phase is Phase.WORKING and stage.work.thread_name
    ]


@lru_cache(maxsize=2 * MAX_DIVIDED_REQUESTS)
def _pool_stages(request: Request, parks_for_jobs: bool) -> Sequence[Stage]:
    stages = _in_pool(request, parks_for_jobs).stages
    return [stage for stage in stages if stage.phase is Phase.POOL]


@lru_cache(maxsize=2 * MAX_DIVIDED_REQUESTS)
def _in_pool(request: Request, parks_for_jobs: bool) -> Request:
    """Return a request with its waits for workers in `Phase.POOL`. Their calls stay calls."""
    workers = {stage.work.thread for stage in _worker_stages(request)}

    def moved(stage: Stage) -> Stage:
        phase, work = stage.phase, stage.work
        if stage.hops or work.hops:
            return stage
        if phase is Phase.WORKING and not work.thread_name:
            if not parks_for_jobs or work.state is not ThreadState.WAITING:
                return stage
            return replace(
                stage, phase=Phase.POOL, work=replace(work, state=ThreadState.UNOBSERVED)
            )
        is_behind_worker = phase is Phase.QUEUED and work.thread in workers
        is_on_worker = phase in (Phase.WORKING, Phase.BLOCKED) and stage.thread in workers
        return replace(stage, phase=Phase.POOL) if is_behind_worker or is_on_worker else stage

    return replace(request, stages=tuple(map(moved, request.stages)))
