"""The names that older recordings use for event classes and their fields.

A recording stores names in its header (see `kvtop.recording.codec`), so a rename in `kvtop.events`
changes the file format. To rename something, increase the major version in `kvtop.recording.meta`
and describe the previous format here, always in terms of the current names.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvtop.events import ON_CPU, STALL_NAMES, STEP_NAMES, ThreadState


@dataclass(frozen=True, slots=True)
class Aliases:
    """Maps the names in one version of the format to the current ones."""

    classes: Mapping[str, str] = field(default_factory=dict)
    """The current name of each class, by its old name."""
    fields: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The current name of each field, by the current class name and the old field name.

    A field that has moved into a nested dataclass is written as "group.field".
    """
    sample_events: Mapping[str, str] = field(default_factory=dict)
    """The current value of `StackSample.event`, by its old value."""

    def class_name(self, stored_name: str) -> str:
        """Return the current name of a class."""
        return self.classes.get(stored_name, stored_name)

    def field_name(self, class_name: str, stored_name: str) -> str:
        """Return the current name of a field, given the current name of its class."""
        return self.fields.get(class_name, {}).get(stored_name, stored_name)

    def sample_event(self, stored_name: str) -> str:
        """Return the current name of a sampled event."""
        return self.sample_events.get(stored_name, stored_name)


NO_ALIASES = Aliases()
RETIRED_EVENTS = frozenset(["WaitStats"])
"""Older recordings have these, but nothing is lost by ignoring them."""
FORMER_VALUES = {
    **{name: kind for kind, name in (*STEP_NAMES.items(), *STALL_NAMES.items())},
    "not being worked on": ThreadState.IDLE,
    "waits for Python's GIL": ThreadState.GIL,
}
"""Former names of thread states. Before format 2.2, steps and stalls had names of their own."""

_FORMAT_1 = Aliases(
    classes={
        "SpiedBatch": "RuntimeSampleBatch",
        "ToolReading": "TraceReading",
        "LeaderTurn": "LeaderBatch",
        "Hold": "Stall",
        "Flaw": "StackIssue",
        "FunctionPlace": "FunctionLocation",
        "OwnUsage": "Overhead",
        "Recording": "TraceCoverage",
    },
    sample_events={"py-spy": ON_CPU},
    fields={
        "Overhead": {"spy_cpu_percent": "sampler_cpu_percent"},
        "ProcessActivity": {
            "user": "cpu.user_seconds",
            "system": "cpu.system_seconds",
            "cpu_limit": "cpu.quota_cores",
            "limited": "cpu.throttled_seconds",
            "rss": "memory.rss",
            "disk_faults": "memory.major_faults",
            "full_memory": "memory.reached_limit",
            "io_calls": "io.calls",
            "io_bytes": "io.total_bytes",
            "disk_read": "io.disk_read_bytes",
            "files": "io.open_files",
            "most_files": "io.max_open_files",
            "children": "child_processes.started",
            "children_cpu": "child_processes.cpu_seconds",
            "with_children": "child_processes.present_seconds",
            "queue_looks": "inbound.polls",
            "queue_full": "inbound.polls_with_backlog",
            "client_waits": "inbound.slow_latency",
            "clients": "inbound.slow_clients",
            "answered": "inbound.slow_clients_served",
            "asked_at_once": "inbound.back_to_back_clients",
            "requests": "inbound.packets_received",
            "dropped": "inbound.dropped_connections",
            "peer": "outbound.peer",
            "upstream": "outbound.upstream",
            "asked": "outbound.pending_calls",
            "questions": "outbound.packets_sent",
            "fetched": "outbound.bytes_received",
            "connected": "outbound.new_connections",
            "unanswered": "outbound.unresponsive_server",
            "cannot_connect": "outbound.cannot_connect",
            "held_back": "nagle_delays",
        },
        "ThreadActivity": {
            "ran": "cpu_seconds",
            "queued": "run_queue_seconds",
            "runs": "timeslices",
            "doing": "wait_channels",
            "alive": "thread_count",
        },
        "MachineActivity": {
            "busy": "busy_cores",
            "other": "top_program",
            "other_busy": "top_program_cores",
            "stolen": "steal_cores",
            "swapped": "swap_in_rate",
            "resent": "retransmit_rate",
            "packets": "segment_rate",
        },
        "PipelineStats": {
            "broken": "truncated",
            "unresolved": "unsymbolized",
            "flaws": "stack_issues",
            "copied": "copied_bytes",
            "sampled": "sampled_seconds",
            "every": "unwind_every",
        },
        "StackIssue": {"remedy": "hint"},
        "FunctionLocation": {"within": "inlined_into"},
        "FunctionSource": {"first": "first_line"},
        "Stall": {"loop": "on_event_loop"},
        "LeaderBatch": {"taken": "received_at", "agreed": "quorum_at", "answered": "answered_at"},
        "ClientRequest": {"sent": "sent_at", "problem": "retry_reason"},
        "RequestTrace": {"turns": "batches", "holds": "stalls"},
        "TraceReading": {"tool": "view", "recording": "coverage"},
        "TraceCoverage": {"events": "event_rate"},
        "QueueRow": {"ran": "cpu_seconds", "waited": "wait_seconds", "runs": "timeslices"},
    },
)

_BY_MAJOR_VERSION = {1: _FORMAT_1}


def aliases_for(major_version: int) -> Aliases:
    """Return the aliases that are needed to read a version of the format."""
    return _BY_MAJOR_VERSION.get(major_version, NO_ALIASES)
