"""Builds runs of a service with exactly known metrics, without a recording."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct, field

from kvtop.analysis.requests.stages import Phase
from kvtop.commands.diff.comparison import Comparison, compare
from kvtop.commands.diff.fail_on import parse_condition
from kvtop.commands.diff.host_load import HostLoad
from kvtop.commands.diff.inputs import share_no_code
from kvtop.commands.diff.metrics import Judgment
from kvtop.commands.diff.model import (
    CPU,
    FAILED,
    MEAN_LATENCY,
    MEMORY,
    OPS,
    Block,
    Pair,
    RouteBlock,
    RouteCost,
    RouteRun,
    Run,
    total_counts,
)
from kvtop.model.profile.frames import managed_frame
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable

_BLOCKS = 10
_SAMPLES_PER_CPU_SECOND = 1000


class Service(Struct, frozen=True):
    """A synthetic service. Its noise is only 1%, so that nearly every change is significant."""

    rate: float = 100.0
    latency: float | None = 0.010
    cpu: Mapping[str, float] = field(default_factory=lambda: {"parse": 0.002, "render": 0.002})
    """The CPU seconds per request of each stack. A stack is written as function names joined by
    ";"."""
    failed: Sequence[float] = (0.0,) * _BLOCKS
    """The fraction of requests that fail in each one-second block."""
    memory: float = 50e6
    offered_rate: float | None = None
    """The request rate that kvtop's own clients aim for, or None if the clients are unknown."""
    host: HostLoad | None = None
    routes: Mapping[str, Service] = field(default_factory=dict)
    queued: float | None = None
    """The seconds of the latency that a request waits for a worker, or None if that is unknown."""
    median: float | None = None
    """The p50, if it is not ``latency``, which is then the mean and the p99."""
    file: str = "/srv/shop.py"
    noise: Sequence[float] = (1.0, 1.01) * (_BLOCKS // 2)
    """The factor by which the rate and the latency of each block differ from the mean."""

    def run(self, table: StackTable) -> Run:
        blocks = [
            self._block(table, 1, failed, noise)
            for failed, noise in zip(self.failed, self.noise, strict=False)
        ]
        whole = self._block(table, _BLOCKS, sum(self.failed) / _BLOCKS, 1.0)
        loads = [] if self.offered_rate is None else [(8, self.offered_rate)]
        return Run(
            "shop",
            whole,
            blocks,
            list(blocks),
            counts_requests=True,
            offered_loads=frozenset(loads),
            host_load=self.host,
            routes=self._breakdown(),
        )

    def _breakdown(self) -> dict[str, RouteRun]:
        if self.queued is None or self.latency is None:
            return {}
        seconds = {Phase.QUEUED: self.queued, Phase.WORKING: self.latency - self.queued}
        costs = {
            phase: RouteCost(phase, phase, None, seconds[phase], 0, None, 0, False)
            for phase in seconds
        }
        return {"GET /": RouteRun(RouteBlock(round(self.rate * _BLOCKS), costs), [], True, 0.0)}

    def _block(self, table: StackTable, seconds: int, failed: float, noise: float) -> Block:
        requests = self.rate * seconds
        counts = {
            _stack(table, names, self.file): round(cost * requests * _SAMPLES_PER_CPU_SECOND)
            for names, cost in self.cpu.items()
        }
        totals = {OPS: requests * noise, CPU: requests * sum(self.cpu.values())}
        gauges = {FAILED: (failed, 1.0), MEMORY: (self.memory, 1.0)}
        if self.latency is not None:
            gauges["p50"] = self.latency * noise, 1.0
            if self.median is not None:
                gauges["p50"], gauges["p99"] = (self.median * noise, 1.0), gauges["p50"]
            gauges[MEAN_LATENCY] = self.latency * requests, requests
        routes = {
            name: route._block(table, seconds, route.failed[0], noise)
            for name, route in self.routes.items()
        }
        for route in routes.values():
            route.gauges["p99"] = route.gauges["p50"]
        return Block(seconds, Profile.from_counts(table, counts), totals, gauges, routes=routes)


def serving(**routes: Service) -> Service:
    """Return a service whose requests are those of these routes."""
    rate = sum(route.rate for route in routes.values())
    latency = sum(route.rate * (route.latency or 0) for route in routes.values()) / rate
    return Service(rate, latency, routes={f"GET /{name}": route for name, route in routes.items()})


def _stack(table: StackTable, names: str, file: str) -> int:
    frames = (managed_frame(name, file, 0) for name in names.split(";"))
    return table.stack_id([table.intern(frame) for frame in frames])


def compared(
    before: Service | Sequence[Service], after: Service | Sequence[Service], *conditions: str
) -> Comparison:
    """Compare two services, or two sequences of their runs, as ``kvtop diff`` does."""
    table = StackTable()
    old, new = (
        [service.run(table) for service in ([side] if isinstance(side, Service) else side)]
        for side in (before, after)
    )
    stacks, is_unrelated = (total_counts(old), total_counts(new)), share_no_code(table, old, new)
    pair = Pair(old, new, table, whole_stacks=stacks, shares_no_code=is_unrelated)
    return compare(pair, [parse_condition(text) for text in conditions])


def judgments(comparison: Comparison) -> dict[str, Judgment]:
    """Return the judgment of each metric, by name."""
    return {row.metric.name: row.judgment for row in comparison.metrics}
