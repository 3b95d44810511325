"""Decides what text enters a run, and so its recordings, reports and metrics.

The session passes every event through `filtered` before the run state sees it. `RULES` says what
each text field of an event may hold. A field that is not listed gets the strictest rule, and fails
a test until it is listed.

What a program prints is for the screen only, and so are the arguments of the machine's services.
`without_output` removes both from a recording.

Two kinds of text are redacted earlier as well, because an event lacks their context: a command line
while its arguments are still apart, and a source line while its file is at hand.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from itertools import chain
from operator import attrgetter
from typing import Any, get_args, get_type_hints

from msgspec import Struct
from msgspec.structs import replace

from kvtop.model.events import Event, LogLine, MachineActivity, Marker
from kvtop.util import redact
from kvtop.util.redact_source import source_line

Rule = Callable[[str], str]

_FIELDS_BY_RULE: dict[Rule | None, str] = {
    # Unchanged: kvtop's own terms, and the names of code, by which sources are looked up.
    None: """
        StackSample.event PipelineStats.event PipelineStats.events PipelineStats.call_graph
        CounterReading.event CounterReading.unit SyscallRow.call SyscallRow.errors LockRow.kind
        BlockRow.device BlockRow.operation MemoryRow.access CommandExit.signal CrashStack.signal
        Marker.signal ProcessUsage.status LogLine.level CollectorStatus.collector
        MachineActivity.disk StackIssue.runtime ObservedExchange.status
        SourceCall.symbol SourceCall.file FunctionSource.symbol FunctionSource.file
        SourceExcerpt.file SourceExcerpt.first_lines CrashFrame.symbol CrashFrame.object
        CrashFrame.file LockRow.caller LockRow.object MemoryRow.symbol MemoryRow.object
        StackIssue.object CollectorStatus.truncated_in Target.executable Target.started_as
        TypeGrowth.name ContainerGrowth.name ContainerGrowth.type ContainerGrowth.item_type
    """,
    # Names and messages. A random word stays, because it may be all that tells two nodes apart.
    redact.text: """
        Target.label CounterReading.label ProcessUsage.label ProcessActivity.label Marker.label
        RequestTrace.label LogLine.source TracedLink.caller TracedLink.peer
        RefusedConnections.caller ServedRequests.from_possible_peers PeerCalls.overdue
        StackSample.comm SyscallRow.comm LockRow.comm QueueRow.comm BlockRow.comm
        ThreadActivity.name ThreadStart.name ThreadRename.name NamedThread.name Holder.name
        MachineActivity.top_program Service.name Service.user Service.unit Service.container
        NodeStatus.name NodeStatus.leader NodeStatus.host NodeProbes.name NodeMetrics.name
        NodeDisks.name MetricDifference.node Link.sender Link.receiver LeaderBatch.completed_by
        OnSocket.peer OutboundActivity.peer OutboundActivity.upstream
        OutboundActivity.unresponsive_server ObservedExchange.endpoint PeerCalls.addresses
        RefusedConnections.address ServedRequests.multiplexed DiskSpace.mount_point
        MetricDifference.metric MetricDifference.help NodeMetrics.call_rates
        ClusterSettings.options ClientRequest.retry_reason StackIssue.cause StackIssue.hint
        Marker.text LogLine.text CollectorStatus.reason CollectorStatus.fix
    """,
    # Values that a target chooses.
    redact.data: """
        OnFile.name SyscallRow.file LockRow.file MetricDifference.labels NodeStatus.error
        NodeStatus.alarm Marker.last_output
    """,
    # Joined arguments, in which it is no longer known where a value ends.
    redact.tokens: """
        Target.command ThreadRename.command Service.command Service.screen_command
        ProcessActivity.lock_holder
    """,
    # Templates, such as /reset/{id}. Values are removed before the requests are counted by name.
    redact.learned: """
        RouteStats.name RouteTiming.name ObservedExchange.name ServedRequests.renamed_routes
    """,
    redact.sql: "ProcessActivity.query",
    source_line: "FunctionSource.lines SourceExcerpt.lines",
}
RULES = {field: rule for rule, fields in _FIELDS_BY_RULE.items() for field in fields.split()}
"""The rule for each text field, keyed by ``Class.field``."""


def filtered(event: Event) -> Event:
    """Return an event without secrets in any of its text, at any depth."""
    if not redact.is_enabled():
        return event
    changes = _changes([event], redact.data)
    return changes[id(event)] if changes else event


def without_output(event: Event) -> Event | None:
    """Return an event without its text for the screen, or None if it holds nothing else."""
    if not redact.is_enabled():
        return event
    if isinstance(event, LogLine) and event.is_output:
        return None
    if isinstance(event, MachineActivity):
        services = (
            replace(used, service=replace(used.service, screen_command=""))
            for used in event.services
        )
        return replace(event, services=tuple(services))
    return replace(event, last_output=()) if isinstance(event, Marker) else event


def _changes(values: list[Any], rule: Rule) -> dict[int, Any]:
    """Return the replacements of the values that contain a secret, keyed by their `id`.

    A batch has thousands of rows but few distinct texts, so this works on whole columns.
    """
    changes: dict[int, Any] = {}
    kinds = set(map(type, values))
    for kind in kinds:
        alike: list[Any] = values
        if len(kinds) > 1:
            alike = [value for value in values if type(value) is kind]
        if kind is str:
            if new := {text: shown for text in set(alike) if (shown := rule(text)) != text}:
                changes |= {id(text): new[text] for text in alike if text in new}
        elif is_record(kind):
            changes |= _changed_records(alike, kind)
        elif kind is tuple and (new_items := _changes(list(chain.from_iterable(alike)), rule)):
            for items in alike:
                if not new_items.keys().isdisjoint(map(id, items)):
                    changes[id(items)] = tuple(new_items.get(id(item), item) for item in items)
    return changes


def _changed_records(records: list[Any], kind: type) -> dict[int, Any]:
    changes: dict[int, Any] = {}
    for field, rule in _filtered_fields(kind):
        column = list(map(attrgetter(field), records))
        if new_values := _changes(column, rule):
            for record, value in zip(records, column, strict=True):
                if id(value) in new_values:
                    old, new = changes.get(id(record), record), {field: new_values[id(value)]}
                    is_struct = isinstance(old, Struct)
                    changes[id(record)] = replace(old, **new) if is_struct else old._replace(**new)
    return changes


@cache
def _filtered_fields(kind: type) -> list[tuple[str, Rule]]:
    """Return the fields of a record that may hold text, directly or in other records."""
    return [
        (field, rule)
        for field, hint in get_type_hints(kind).items()
        if _may_hold_text(hint) and (rule := RULES.get(f"{kind.__name__}.{field}", redact.data))
    ]


def _may_hold_text(hint: Any) -> bool:
    if is_record(hint):
        return bool(_filtered_fields(hint))
    return hint is str or any(map(_may_hold_text, get_args(hint)))


def is_record(kind: Any) -> bool:
    """Return whether a type is a Struct or a NamedTuple."""
    return hasattr(kind, "__struct_fields__") or hasattr(kind, "_fields")
