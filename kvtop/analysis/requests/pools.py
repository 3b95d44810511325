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
if the pool's other routes have too few open requests to account for half of its samples. So are its
callees, unless it has so many samples that the other routes must call it too. If that leaves most
of the route's jobs without a function, its row is not divided.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from functools import cached_property, lru_cache, partial
from itertools import chain

from msgspec.structs import replace

from kvtop.analysis.outline.call_paths import call_path
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CHAIN
from kvtop.analysis.requests.event_loops import MAX_DIVIDED_REQUESTS
from kvtop.analysis.requests.samples import MIN_SAMPLES
from kvtop.analysis.requests.stages import (
    NO_THREAD,
    Phase,
    Request,
    Stage,
    Work,
    measured_stage,
    total_duration,
)
from kvtop.analysis.requests.table import RouteTable, Times
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.pool_waits import cut_stacks, pool_wait
from kvtop.analysis.wall_time.task_waits import MAX_TASKS_OF_SINGLETON, TaskStack
from kvtop.model.events import TASKS, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin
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
        if doubtful := self._doubtful_routes:
            requests = [_without_pool(one) if one.name in doubtful else one for one in requests]
        submitted = sum(count for stack, count in self._running.items() if self._has_frames(stack))
        if submitted <= self._running.total() / 2:
            return tabulate(requests)
        table = tabulate(_in_pool(request, self._parks(request.name)) for request in requests)
        row = next((row for row in table.rows if row.phase is Phase.POOL), None)
        if row is None:
            return table
        routes = {request.name for request in requests}
        unknown = next((row for row in table.rows if row.phase is Phase.UNKNOWN), None)
        if unknown and self._share_of_unknown and routes <= self._of_pool_routes.keys():
            table = table.with_time_moved(unknown, row, self._share_of_unknown)
            row = next(row for row in table.rows if row.phase is Phase.POOL)
        places, queued_share = self._places(routes)
        reasons = (reason for reason in row.reasons if reason.state is not ThreadState.UNOBSERVED)
        running = dataclasses.replace(
            row,
            state=ThreadState.THREAD,
            behind="",
            reasons=tuple(reasons),
            places=places,
            awaits_jobs=True,
        )
        rows = tuple(running if other is row else other for other in table.rows)
        table = dataclasses.replace(table, rows=rows)
        if not places or not queued_share:
            return table
        queue = dataclasses.replace(
            running, phase=Phase.POOL_QUEUE, times=Times(), reasons=(), places=self._running
        )
        return table.with_time_moved(running, queue, queued_share)

    @cached_property
    def _doubtful_routes(self) -> set[str]:
        """The routes whose requests may only seem to wait for a worker.

        A busy pool wakes the loop so often that a worker is also seen just before the answer to a
        request that has slept. The snapshots clear a route if the other routes are too few to have
        all the jobs, or if too few handlers wait for anything else.
        """
        if not self._jobs:
            return set()
        table = self._state.table
        roots = {_root(table, task) for task in self._jobs}
        elsewhere = sum(
            task.task_count
            for task in chain.from_iterable(self._snapshots)
            if task.traits.origin is CodeOrigin.APPLICATION and task.traits.callee_path
            if _root(table, task) in roots and not table.cached(pool_wait)(task.stack)
        )

        def is_doubtful(route: str) -> bool:
            own = self._concurrency.get(route, 0.0)
            others = self._open_requests_beside({route})
            at_least = max(self._waiting_tasks - others, own - elsewhere)
            return others > 0 and at_least < own / 2

        return set(filter(is_doubtful, self._routes_with_workers))

    @cached_property
    def _routes_with_workers(self) -> set[str]:
        return {request.name for request in self._requests() if _worker_stages(request)}

    def _open_requests_beside(self, routes: Set[str]) -> float:
        """Return the mean number of open requests of the other routes that may use the pool."""
        others = self._routes_with_workers - routes
        return sum(self._concurrency.get(route, 0.0) for route in others)

    def _has_frames(self, stack: int) -> bool:
        return bool(self._state.table.frames(stack))

    def _places(self, routes: Set[str]) -> tuple[Counter[int], float]:
        """Divide the wait of some routes for the pool.

        Return the samples of their running jobs by waiting stack, and the share of their wait in
        which the jobs are queued. There are no samples if they are too few, or their route unclear.
        """
        table, running = self._state.table, self._running
        path_of, by_function = table.cached(call_path), Counter[int | None]()
        for task in self._jobs:
            by_function.update(dict.fromkeys(path_of(task.stack).functions, task.samples))
        total = sum(task.samples for task in self._jobs)
        open_requests = self._open_requests_beside(routes)
        of_others = total * open_requests / self._waiting_tasks

        def is_own(stack: int) -> bool:
            path = path_of(stack)
            return by_function[path.blamed] > 2 * of_others or any(
                2 * of_others < by_function[caller] < total - of_others / 2
                for caller in path.functions
            )

        places = Counter(
            {stack: running[stack] for stack in filter(self._has_frames, running) if is_own(stack)}
        )
        own_samples = max(places.total(), round((1 - of_others / total) * running.total()))
        if running.total() < MIN_SAMPLES or places.total() <= own_samples / 2:
            return Counter(), 0.0
        unnamed = Counter({table.stack_id([]): own_samples - places.total()})
        return places + unnamed, max(0.0, 1 - own_samples / (total - of_others))

    @cached_property
    def _snapshots(self) -> list[list[TaskStack]]:
        """The suspended tasks of each process whose workers work for requests.

        A range that is too short to have enough snapshots takes those of the whole run.
        """
        if TASKS not in self._state.runtime_samples.events:
            return []
        stages = (stage for request in self._requests() for stage in _worker_stages(request))
        pids, timeline = sorted({stage.work.pid for stage in stages}), timeline_of(self._state)
        snapshots = [list(timeline.task_stacks(pid, self._span)) for pid in pids]
        jobs = (job for tasks in snapshots for job in _jobs_of_handlers(self._state.table, tasks))
        if sum(job.samples for job in jobs) >= MIN_SAMPLES:
            return snapshots
        return [list(timeline.task_stacks(pid, SampleFilter())) for pid in pids]

    @cached_property
    def _jobs(self) -> list[TaskStack]:
        """The stacks in which request handlers wait for jobs."""
        table = self._state.table
        return [job for tasks in self._snapshots for job in _jobs_of_handlers(table, tasks)]

    @cached_property
    def _waiting_tasks(self) -> float:
        """The mean number of request handlers that wait for a job."""
        return sum(task.task_count for task in self._jobs)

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
        halfway = (without + including) / 2
        return self._waiting_tasks >= halfway

    @cached_property
    def _share_of_unknown(self) -> float:
        """The share of the unattributed time that the waits of further tasks for jobs explain.

        The kernel's trace cannot tell which worker a request waited for if the loop's last wait was
        ended by another task's timer, or if that worker was not recorded.
        """
        seen = self._waiting_requests(self._parks_for_jobs)
        unseen = max(0.0, self._waiting_tasks - seen)
        unknown = self._requests_in(_unknown_stages)
        return min(1.0, unseen / unknown) if unknown else 0.0

    def _parks(self, route: str) -> bool:
        """Return whether the time in which a route's requests are parked is a wait for jobs."""
        return self._parks_for_jobs and route in self._of_pool_routes

    @cached_property
    def _of_pool_routes(self) -> dict[str, list[Request]]:
        """The requests of each route for which workers run in most requests, and not by chance."""
        by_route = defaultdict[str, list[Request]](list)
        for request in self._requests():
            by_route[request.name].append(request)
        return {
            route: requests
            for route, requests in by_route.items()
            if route not in self._doubtful_routes
            if 2 * sum(bool(_worker_stages(request)) for request in requests) >= len(requests)
        }

    def _waiting_requests(self, parks_for_jobs: bool) -> float:
        """Return the mean number of requests that wait for the pool."""
        return self._requests_in(lambda request: _pool_stages(request, parks_for_jobs))

    def _requests_in(self, stages_of: Callable[[Request], Iterable[Stage]]) -> float:
        """Return the mean number of requests of the pool's routes that are in the given stages."""
        count = 0.0
        for route, requests in self._of_pool_routes.items():
            seconds = total_duration(chain.from_iterable(map(stages_of, requests)))
            count += seconds / total_duration(requests) * self._concurrency.get(route, 0.0)
        return count


def _root(table: StackTable, task: TaskStack) -> Frame:
    return table.resolved(task.stack)[0].function


def _jobs_of_handlers(table: StackTable, tasks: Sequence[TaskStack]) -> list[TaskStack]:
    """Return those of a process's tasks that wait for a job, except for background tasks.

    A background task is one that always exists exactly once, and that no framework has called. The
    handler of a server's only connection looks the same, but then nothing else looks like a
    handler.
    """
    root = partial(_root, table)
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
def _unknown_stages(request: Request) -> Sequence[Stage]:
    return [stage for stage in request.stages if stage.phase is Phase.UNKNOWN]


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
        is_unrecorded = work.state is ThreadState.UNOBSERVED and stage.began > request.began
        is_behind_worker = phase is Phase.QUEUED and (work.thread in workers or is_unrecorded)
        is_on_worker = phase in (Phase.WORKING, Phase.BLOCKED) and stage.thread in workers
        return replace(stage, phase=Phase.POOL) if is_behind_worker or is_on_worker else stage

    return replace(request, stages=tuple(map(moved, request.stages)))


@lru_cache(maxsize=MAX_DIVIDED_REQUESTS)
def _without_pool(request: Request) -> Request:
    """Return a request with its waits for workers as unattributed time."""

    def unknown(stage: Stage) -> Stage:
        work = Work(ThreadState.UNOBSERVED, stage.work.process, stage.work.pid)
        return measured_stage(Phase.UNKNOWN, (), work, (stage.began, stage.ended), NO_THREAD)

    stages = _in_pool(request, False).stages
    return replace(
        request, stages=tuple(unknown(one) if one.phase is Phase.POOL else one for one in stages)
    )
