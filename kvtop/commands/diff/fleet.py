"""Loads one side of a comparison from ClickHouse. All rates are per host."""

from __future__ import annotations

from collections.abc import Sequence

from kvtop.commands.diff.model import CPU, FAILED, OPS, Block, Run, Selection
from kvtop.config.settings import UsageError
from kvtop.fleet.clickhouse.batch import CPU_EVENT
from kvtop.fleet.clickhouse.read import FleetReader, TimeSlice, open_fleet
from kvtop.formats.model import ReadOptions
from kvtop.model.events import Outcomes
from kvtop.model.profile.matching import move_stacks
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable, merge_counts
from kvtop.util.histogram import Histogram

_MAX_BLOCKS = 10
"""How many time slices are used to estimate variance. Only the recommended minimum (Schmeiser,
1982) is used, because each slice costs three queries."""
_MIN_SHARE_WITH_REQUESTS = 0.9
"""Requests are compared only if they were measured for at least this fraction of the time.
Otherwise, CPU time per request would be overstated."""
_MIN_REQUESTS_PER_SECOND = 0.5
"""Requests are compared only above this rate. Rarer ones, such as health checks, are not the main
work."""
_NS_PER_SECOND = 1e9


def load_fleet_run(url: str, table: StackTable, selection: Selection) -> Run:
    """Load a run from a ClickHouse URL, adding its stacks to ``table``. Raises UsageError."""
    if selection.targets or selection.skip or selection.per_run:
        raise UsageError(
            "--target, --skip and --by run do not apply to ClickHouse; "
            "select hosts and times in the URL."
        )
    return fleet_run(open_fleet(url, ReadOptions(event=selection.event)), table)


def fleet_run(reader: FleetReader, table: StackTable) -> Run:
    """Read a run from ClickHouse, split into time slices. Raises UsageError."""
    profile, slices = reader.sliced_profile(_MAX_BLOCKS)
    notes = list(profile.notes)
    responses = sum(part.requests.count for part in slices) if reader.event == CPU_EVENT else 0
    reason = _why_requests_are_ignored(reader, responses)
    if responses and reason:
        notes.append(f"requests are not compared, because {reason}")
    total = sum(sum(part.nanoseconds.values()) for part in slices)
    if not total and reason:
        raise reader.no_samples_error()
    samples_per_weight = profile.sample_count / total if total else 1.0

    def block(parts: Sequence[TimeSlice]) -> Block:
        sampled_seconds = sum(part.coverage.seconds for part in parts)
        seconds = sampled_seconds or sum(part.coverage.request_seconds for part in parts)
        counts = merge_counts(part.nanoseconds for part in parts)
        result = Block(
            seconds,
            Profile.from_counts(profile.table, counts, "ns"),
            samples_per_weight=samples_per_weight,
        )
        if reader.event == CPU_EVENT and total:
            result.totals[CPU] = result.samples / _NS_PER_SECOND
        if not reason:
            _add_requests(result, parts)
        result.set_outcomes(_outcomes(parts))
        return result

    blocks = [block([part]) for part in slices]
    run = Run(reader.query.title, block(slices), blocks, blocks, "ns", reader.event, notes=notes)
    run.counts_requests = not reason
    if unseen := _outcomes(slices).unseen_share:
        run.possible_excess = {FAILED: unseen}
    run.host_count = reader.coverage.hosts
    run.remap(table, move_stacks(profile.table, table, run.stacks))
    return run


def _why_requests_are_ignored(reader: FleetReader, responses: int) -> str:
    coverage = reader.coverage
    if coverage.is_multiplexed:
        return "some are multiplexed and cannot be counted"
    if coverage.request_seconds < _MIN_SHARE_WITH_REQUESTS * coverage.seconds:
        return "they were not measured on all hosts all the time"
    if responses <= _MIN_REQUESTS_PER_SECOND * coverage.request_seconds:
        return "most seconds have no response"
    return ""


def _outcomes(slices: Sequence[TimeSlice]) -> Outcomes:
    return sum((part.requests.outcomes for part in slices), Outcomes())


def _add_requests(block: Block, slices: Sequence[TimeSlice]) -> None:
    request_seconds = sum(part.coverage.request_seconds for part in slices)
    if not request_seconds:
        return
    scale = block.seconds / request_seconds
    block.totals[OPS] = scale * sum(part.requests.count for part in slices)
    histogram = Histogram()
    for part in slices:
        histogram.merge(part.requests.histogram)
    block.set_latencies(histogram)
