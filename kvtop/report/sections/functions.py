"""The section on the functions that use the CPU time."""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.function_tables import listed_functions, listed_symbols
from kvtop.analysis.profiles import profile_of
from kvtop.analysis.source_locations import SourceLocator
from kvtop.model.events import Role
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.model import Profile, Split
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import merge_counts
from kvtop.model.profile.tree import Groups
from kvtop.model.state.run_state import RunState
from kvtop.report.blocks import Block, Table, Text, code_columns, number_columns
from kvtop.report.source import ReportInput
from kvtop.util.formatting import amount, integer_text, percent_text

_MAX_FUNCTIONS = 15
_MIN_FUNCTION_SHARE = 0.005
_MIN_PROCESS_SHARE = 0.05
"""Smaller processes get no table of their own."""
_MAX_PROCESS_TABLES = 8
_Z_95 = 1.96
_ROLE_GROUPS = {
    "nodes": frozenset((Role.LEADER, Role.FOLLOWER, Role.CANDIDATE, Role.UNKNOWN)),
    "leader": frozenset((Role.LEADER,)),
    "followers": frozenset((Role.FOLLOWER,)),
    "clients": frozenset((Role.CLIENT,)),
}


def hot_functions(source: ReportInput) -> list[Block]:
    """Return tables of application functions by self time, then one that has all frames."""
    note = (
        "Self time includes the standard library, runtime and kernel code that a function "
        "calls directly. A compiled program's system libraries have rows of their own. "
        "Total time includes all its callees."
    )
    if source.samples_per_weight:
        note += " ± is the sampling error of self time, at 95% confidence."
    blocks: list[Block] = [Text(note, muted=True)]
    for name, counts in _groups_to_show(source).items():
        functions = listed_functions(source.table, counts)
        if source.recorded is not None:
            functions = SourceLocator(source.recorded.state).locate(functions, counts)
        total, independent = sum(counts.values()), _independent_share(source.profile)
        blocks.append(_function_table(source, name, functions, total, independent))
    counts = merge_counts(source.native.positive_groups(Split.NONE).values())
    name = "everything: libraries, kernel and runtime included"
    symbols = listed_symbols(source.table, counts)
    blocks.append(_function_table(source, name, symbols, sum(counts.values())))
    return blocks


def _independent_share(profile: Profile) -> float:
    """Return how many observations a sample is worth. One of a runtime's may name several."""
    named = profile.runtime.share * profile.total
    return min(1.0, max(1, profile.runtime.effective_samples) / named) if named else 1.0


def _groups_to_show(source: ReportInput) -> Groups:
    """Return stack counts by role for a cluster; otherwise in total and by large process."""
    if source.recorded is not None:
        by_role = _counts_by_role(source.recorded.state)
        if "leader" in by_role or "followers" in by_role:
            return by_role
    by_process = source.profile.positive_groups(Split.COMMAND)
    total = merge_counts(by_process.values())
    min_weight = _MIN_PROCESS_SHARE * sum(total.values())
    large = {
        name: counts for name, counts in by_process.items() if sum(counts.values()) >= min_weight
    }
    if 1 < len(large) <= _MAX_PROCESS_TABLES:
        return {"all": total, **large}
    return {"all": total}


def _counts_by_role(state: RunState) -> Groups:
    by_role = {}
    for name, roles in _ROLE_GROUPS.items():
        stacks = profile_of(state, SampleFilter(roles=roles))
        if stacks.counts:
            by_role[name] = stacks.counts
    return by_role


def _function_table(
    source: ReportInput,
    name: str,
    functions: Sequence[AppFunction],
    total: int,
    independent_share: float = 1.0,
) -> Table:
    """Return the top functions. ``total`` includes weight without a function, such as idle time."""
    samples = total * source.samples_per_weight * independent_share
    rows = []
    for function in functions[:_MAX_FUNCTIONS]:
        if function.samples < _MIN_FUNCTION_SHARE * total:
            break
        self_share, total_share = function.self_share, function.total_share
        if samples:
            margin = _Z_95 * sqrt(self_share * (1 - self_share) / samples)
            values = [
                f"±{100 * margin:.1f}",
                percent_text(total_share),
                integer_text(function.samples * source.samples_per_weight),
            ]
        else:
            values = [percent_text(total_share), amount(function.samples, source.unit)]
        frame = source.table.display_frame(function.frame_with_line)
        rows.append([percent_text(self_share), *values, frame.symbol, _location(frame)])
    headings = ("Self", "±", "Total", "Samples") if samples else ("Self", "Total", "Weight")
    columns = number_columns(*headings) + code_columns("Function", "Location")
    return Table(columns, rows, f"{name}: {amount(total, source.unit)}")


def _location(frame: Frame) -> str:
    return f"{frame.object}:{frame.line}" if frame.file and frame.line else frame.object
