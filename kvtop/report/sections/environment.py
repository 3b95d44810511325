"""The sections on where the profile was taken, and on how to take it again."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime

from kvtop.report.blocks import Block, Code, Table, Text, text_columns
from kvtop.report.inputs import RecordedRun, ReportInput
from kvtop.util.formatting import plural, span_text


def utc_text(unix_time: float) -> str:
    """Format a time in UTC, because reports are read in other time zones."""
    return f"{datetime.fromtimestamp(unix_time, UTC):%Y-%m-%d %H:%M:%S} UTC"


def environment_blocks(source: ReportInput) -> list[Block]:
    """Return a table of what is known about the host and the command."""
    facts = _recording_facts(source.recorded) if source.recorded else _profile_facts(source)
    facts["File"] = source.name
    rows = [(name, value) for name, value in facts.items() if value]
    return [Table(text_columns("Property", "Value"), rows)]


def reproduction_blocks(source: ReportInput) -> list[Block]:
    """Return the commands that record, view and report the profile."""
    path = shlex.quote(source.path)
    report_command = f"kvtop report {path} -o report.html"
    if source.recorded is None:
        commands = source.profile.meta.command, f"kvtop {path}", report_command
        return [Code([command for command in commands if command])]
    meta = source.recorded.meta
    blocks: list[Block] = [Code([shlex.join(meta.command), f"kvtop {path}", report_command])]
    if meta.targets and not meta.run.has_cluster:
        blocks += [Text("The profiled commands:"), Code(meta.targets)]
    return blocks


def _recording_facts(recorded: RecordedRun) -> dict[str, str]:
    meta = recorded.meta
    cpus = plural(meta.cpus, "CPU")
    return {
        "Target": meta.run.title,
        "Recorded": f"{utc_text(recorded.unix_start)}, {span_text(recorded.seconds)}",
        "Command": shlex.join(meta.command),
        "Host": meta.host,
        "Kernel": f"Linux {meta.kernel}" if meta.kernel else "",
        "CPU": f"{meta.cpu}, {cpus}" if meta.cpu else cpus,
        "perf": meta.perf,
        "kvtop": meta.kvtop,
    }


def _profile_facts(source: ReportInput) -> dict[str, str]:
    meta, start = source.profile.meta, source.profile.start
    return {
        "Profile": meta.title,
        "Recorded": utc_text(start) if start else "",
        "Duration": span_text(source.seconds) if source.seconds else meta.window,
        "Command": meta.command,
        "Host": meta.host,
        "Kernel": f"Linux {meta.kernel}" if meta.kernel else "",
        "Event": f"{meta.event} {meta.frequency}".strip(),
    }
