"""The report's section on how its figures were measured, their errors, and what is missing."""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.analysis.run_metrics import median_of_known
from kvtop.events import Health, PipelineStats, StackIssueKind
from kvtop.report.blocks import Block, Table, Text
from kvtop.report.source import Recorded, ReportInput
from kvtop.state.run_state import RunState
from kvtop.util.formatting import (
    amount,
    listing,
    moment,
    number,
    percent_text,
    plural,
    span_text,
)


def method_blocks(material: ReportInput) -> tuple[Block, ...]:
    if material.recorded is None:
        return _profile(material)
    recorded = material.recorded
    stats = recorded.state.pipeline
    blocks: list[Block] = [Text(sentence) for sentence in _sampling(material, recorded, stats)]
    blocks += _flaws(stats)
    blocks += [Text(sentence) for sentence in _own_cost(recorded)]
    missing = _missing(recorded)
    if missing:
        blocks.append(Table(("Not measured", "Why"), "ll", tuple(missing), "What is missing"))
    return tuple(blocks)


def trust(material: ReportInput) -> str:
    """The flaws of the samples in one sentence."""
    counts, table = material.counts, material.table
    total = sum(counts.values())
    if not total:
        return ""
    broken = sum(n for stack, n in counts.items() if table.is_truncated(stack))
    nameless = sum(n for stack, n in counts.items() if table.has_unsymbolized_leaf(stack))
    text = (
        f"{percent_text(broken / total)} of {amount(total, material.unit)} do not reach their "
        f"thread's start, {percent_text(nameless / total)} end in a function without a name"
    )
    if material.recorded is not None:
        samples, lost = material.recorded.state.samples_and_lost
        share = percent_text(lost / (samples + lost or 1), 2)
        text += f"; perf lost {lost:,} more ({share})" if lost else "; perf lost none"
    return f"{text}."


def _sampling(material: ReportInput, recorded: Recorded, stats: PipelineStats | None) -> list[str]:
    if stats is None:
        return ["perf took no samples: see what is missing below."]
    state, ring = recorded.state, recorded.state.ring
    held = sum(material.counts.values())
    processes = len({origin.pid for origin in ring.origins})
    sentences = [
        f"perf record sampled {stats.event} at {stats.rate_text} with call graphs by "
        f"{stats.call_graph}: {held:,} samples of {plural(processes, 'process', 'processes')} over "
        f"{span_text(material.seconds)}; none was taken where no process ran on a CPU."
    ]
    if ring.event is not None:
        sentences.append(f"Several events were sampled: what follows is of {ring.event} alone.")
    sentences += [sentence for sentence in (trust(material),) if sentence]
    if throttled := sum(one.throttled for one in state.streams):
        sentences.append(f"The kernel throttled the sampling {plural(throttled, 'time')}.")
    if intervals := state.stress.intervals:
        clients = max(one.clients for one in intervals)
        interval = median_of_known(one.interval for one in intervals)
        sentences.append(
            f"Throughput and latency are those of {plural(clients, 'client')}, in intervals of "
            f"{number(interval)} s. Percentiles of intervals cannot be merged: a p99 of the whole "
            "run is the median of its intervals' p99."
        )
    return sentences


def _flaws(stats: PipelineStats | None) -> list[Block]:
    if stats is None or not stats.stack_issues:
        return []
    words = {
        StackIssueKind.TRUNCATED: "does not reach its thread's start",
        StackIssueKind.MISSING_CALLER: "lacks the caller of the function that ran",
        StackIssueKind.UNSYMBOLIZED_LEAF: "has no name",
        StackIssueKind.UNSYMBOLIZED_CALLER: "has a caller without a name",
        StackIssueKind.LOST: "lost",
    }
    rows = []
    for flaw in stats.stack_issues[:8]:
        # Lost samples are not among those that arrived.
        total = stats.samples + (flaw.samples if flaw.kind is StackIssueKind.LOST else 0)
        share = percent_text(flaw.samples / (total or 1))
        rows.append((share, words[flaw.kind], flaw.object, flaw.cause, flaw.hint))
    head = ("Samples", "Flaw", "Object", "Cause", "Remedy")
    return [Table(head, "rlcll", tuple(rows), "Flaws of the samples")]


def _own_cost(recorded: Recorded) -> list[str]:
    own = recorded.state.overhead_history
    if not own:
        return []
    kvtop = median_of_known(one.cpu_percent for one in own)
    perf = median_of_known(one.perf_cpu_percent for one in own)
    spy = median_of_known(one.sampler_cpu_percent for one in own)
    parts = f"perf {number(perf)} %" + (f", Python sampler {number(spy)} %" if spy else "")
    return [f"Measuring took {number(kvtop)} % of one core, of which {parts} (medians)."]


def _missing(recorded: Recorded) -> list[tuple[str, str]]:
    rows = []
    if lost := recorded.state.counters.unsupported:
        rows.append((listing(lost), "this machine has no such counters"))
    rows += troubles(recorded.state, recorded.start, recorded.end)
    if not recorded.state.stress.intervals:
        rows.append(("throughput and latency", "no clients of kvtop ran"))
    if not len(recorded.state.waits.ring):
        rows.append(("off-CPU time", "waits were not recorded (key w)"))
    return rows


def _profile(material: ReportInput) -> tuple[Block, ...]:
    counts = material.counts
    total = sum(counts.values())
    meta = material.profile.meta
    how = " at ".join(filter(None, (meta.event, meta.frequency)))
    sentences = [
        amount(total, material.unit)
        + (f" of {how}" if how else "")
        + (f" over {span_text(material.seconds)}" if material.seconds else "")
        + f", in {plural(len(counts), 'different stack')}."
    ]
    # Files without thread IDs are from tools that leave out how threads start.
    if any(thread.tid for thread in material.profile.counts_by_thread):
        sentences.append(trust(material))
    return tuple(Text(sentence) for sentence in sentences)


def troubles(state: RunState, start: float, end: float) -> Iterator[tuple[str, str]]:
    """Collectors that did not do their work in the run from ``start`` to ``end``, and why.

    Those that did it at other times have the times of their trouble.
    """
    for name in sorted(state.collectors):
        told = [one for one in state.collector_log if one.collector == name]
        begun: dict[str, float] = {}
        whole = all(one.health is not Health.OK for one in told)
        for at, one in enumerate(told):
            if one.health in (Health.DEGRADED, Health.UNAVAILABLE) and one.reason:
                begun.setdefault(one.reason, one.time)
                later = told[at + 1 :]
                if all(other.reason != one.reason for other in later):
                    until = later[0].time if later else end
                    when = f" ({moment(begun[one.reason] - start)} to {moment(until - start)})"
                    reason = one.reason.rstrip(".") + ("" if whole and not later else when)
                    yield name.replace("_", " "), reason
