"""The section on how the data was collected, how reliable it is, and what is missing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvtop.analysis.profiles import has_runtime_stacks
from kvtop.analysis.requests.routes import Traffic, served_traffic
from kvtop.analysis.run_metrics import median_of_known
from kvtop.analysis.timeline import timeline_of
from kvtop.model.events import CollectorStatus, Health, PipelineStats, StackIssueKind
from kvtop.model.profile.interpreters import is_about_runtime_code
from kvtop.model.state.run_state import RunState
from kvtop.report.blocks import Block, Table, Text, code_columns, number_columns, text_columns
from kvtop.report.inputs import RecordedRun, ReportInput
from kvtop.util.formatting import amount, listing, moment, number, percent_text, plural, span_text

_MAX_STACK_ISSUES = 8


def methodology_blocks(source: ReportInput) -> list[Block]:
    """Describe the sampling, the quality of the stacks, the overhead and the missing data."""
    recorded = source.recorded
    if recorded is None:
        return [Text(sentence) for sentence in _describe_profile(source)]
    state = recorded.state
    blocks: list[Block] = [Text(sentence) for sentence in _describe_sampling(source, state)]
    if (traffic := served_traffic(state)) is not None and not traffic.is_from_clients:
        blocks.append(Text(_describe_request_tracing(traffic)))
    if state.pipeline is not None and state.pipeline.stack_issues:
        blocks.append(_stack_issue_table(state, state.pipeline))
    if state.overhead_history:
        blocks.append(Text(_describe_overhead(state)))
    if missing := list(_missing_data(recorded)):
        blocks.append(Table(text_columns("Not measured", "Reason"), missing, "Missing data"))
    return blocks


def _describe_profile(source: ReportInput) -> Iterator[str]:
    counts, meta = source.native.counts, source.profile.meta
    description = amount(sum(counts.values()), source.unit)
    if sampling := " at ".join(filter(None, (meta.event, meta.frequency))):
        description += f" of {sampling}"
    if source.seconds:
        description += f" over {span_text(source.seconds)}"
    yield f"{description}, in {plural(len(counts), 'distinct stack')}."
    # Tools that omit thread IDs also omit entry points, so all stacks would look truncated.
    if any(thread.tid for thread in source.profile.counts_by_thread):
        yield from _describe_stack_quality(source)


def _describe_sampling(source: ReportInput, state: RunState) -> Iterator[str]:
    stats = state.pipeline
    if stats is None:
        yield "perf took no samples; see the missing data below."
        return
    processes = plural(len({origin.pid for origin in state.perf.origins}), "process", "processes")
    yield (
        f"perf record sampled {stats.event} at {stats.rate_text} with {stats.call_graph} call "
        f"graphs: {sum(source.native.counts.values()):,} samples from {processes} over "
        f"{span_text(source.seconds)}. Only time on a CPU is sampled."
    )
    if state.perf.event is not None:
        yield f"Several events were sampled; this report shows only {state.perf.event}."
    lost, _ = state.lost_of_records
    if lost:
        yield (
            f"perf lost {plural(lost, 'record')} ({_lost_share(state)}), which may be samples, "
            "memory mappings, or the starts and exits of threads."
        )
    if throttled := sum(stream.throttled for stream in state.streams):
        yield f"The kernel throttled sampling {plural(throttled, 'time')}."
    intervals = state.throughput.intervals
    if intervals and intervals[-1].counts_commits:
        yield "Throughput is the growth of the commit index, so it has no reads."
    elif intervals and state.info.watched:
        yield "Throughput and latency were measured by the nodes."
    elif intervals and not state.requests.are_seen_by_kernel:
        clients = max(interval.clients for interval in intervals)
        length = median_of_known(interval.interval for interval in intervals)
        text = (
            f"Throughput and latency were measured by {plural(clients, 'client')}, in intervals of "
            f"{number(length)} s."
        )
        if not state.requests.has_routes:
            text += (
                " Percentiles cannot be merged, so the p99 of the run is the median of the "
                "intervals' p99."
            )
        yield text


def _describe_request_tracing(traffic: Traffic) -> str:
    return (
        f"Requests were traced in the kernel for {percent_text(traffic.traced_share, 0)} of the "
        "time. Latency runs from a request's arrival at the socket to the last byte of the "
        "response. Unfinished requests count their time so far, and long polls are left out."
    )


def _describe_stack_quality(source: ReportInput) -> Iterator[str]:
    """Yield a sentence on how many stacks of an imported profile are truncated or unsymbolized.

    A recording gets a table of the causes instead.
    """
    counts, table = source.native.counts, source.table
    total = sum(counts.values())
    if not total:
        return
    truncated = sum(weight for stack, weight in counts.items() if table.is_truncated(stack))
    unsymbolized = sum(
        weight for stack, weight in counts.items() if table.has_unsymbolized_leaf(stack)
    )
    yield (
        f"{percent_text(truncated / total)} of {amount(total, source.unit)} have an incomplete "
        f"stack, and {percent_text(unsymbolized / total)} are in a function without a name."
    )


def _lost_share(state: RunState) -> str:
    lost, records = state.lost_of_records
    return percent_text(lost / (records or 1), 2)


def _stack_issue_table(state: RunState, stats: PipelineStats) -> Table:
    rows = []
    for issue in [issue for issue in stats.stack_issues if issue.samples > 0][:_MAX_STACK_ISSUES]:
        share = percent_text(issue.samples / (stats.samples or 1))
        if issue.kind is StackIssueKind.LOST:
            share = f"{_lost_share(state)} of records"
        is_moot = has_runtime_stacks(state) and is_about_runtime_code(issue)
        fix = "none: kvtop reads the names from the runtime" if is_moot else issue.hint
        rows.append((share, issue.kind.label, issue.object, issue.cause, fix))
    columns = [
        *number_columns("Samples"),
        *text_columns("Issue"),
        *code_columns("Object"),
        *text_columns("Cause", "Fix"),
    ]
    return Table(columns, rows, "Stack quality")


def _describe_overhead(state: RunState) -> str:
    history = state.overhead_history
    total = median_of_known(reading.cpu_percent for reading in history)
    perf = median_of_known(reading.perf_cpu_percent for reading in history)
    sampler = median_of_known(reading.sampler_cpu_percent for reading in history)
    parts = f"{perf:.1f}% for perf"
    if sampler:
        parts += f" and {sampler:.1f}% for the runtime sampler"
    return f"The median overhead was {total:.1f}% of one core, including {parts}."


def _missing_data(recorded: RecordedRun) -> Iterator[tuple[str, str]]:
    state = recorded.state
    if state.counters.unsupported:
        yield listing(state.counters.unsupported), "not supported by this machine"
    yield from collector_problems(state, recorded.start, recorded.end)
    if not state.throughput.intervals:
        has_cluster = state.info.has_cluster
        reason = "kvtop's stress clients did not run" if has_cluster else "no request was measured"
        yield "throughput and latency", reason
    if not timeline_of(state).processes():
        yield "off-CPU time", "it was not recorded"


def collector_problems(state: RunState, start: float, end: float) -> Iterator[tuple[str, str]]:
    """Yield the name of each collector that failed during the run, and the reason.

    The reason ends with the time range of the failure, unless the collector was failing throughout.
    """
    for name in sorted(state.collectors):
        history = [status for status in state.collector_log if status.collector == name]
        ever_worked = any(status.health is Health.OK for status in history)
        for reason, (since, until) in _problem_periods(history).items():
            text = reason.rstrip(".")
            if ever_worked or until is not None:
                until = end if until is None else until
                text += f" ({moment(since - start)} to {moment(until - start)})"
            yield name.replace("_", " "), text


def _problem_periods(history: Sequence[CollectorStatus]) -> dict[str, tuple[float, float | None]]:
    """Return (first start, last end) by problem text. The end is None if the problem persists."""
    periods: dict[str, tuple[float, float | None]] = {}
    next_times = [*(status.time for status in history[1:]), None]
    for status, next_time in zip(history, next_times, strict=False):
        if status.reason and status.health.is_problem:
            since, _ = periods.get(status.text, (status.time, None))
            periods[status.text] = since, next_time
    return periods
