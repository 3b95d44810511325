"""The section on the functions that use the CPU time."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.functions.source_locations import SourceLocator
from kvtop.analysis.functions.tables import listed_functions, listed_symbols
from kvtop.analysis.profiles import profile_of
from kvtop.model.events import Role
from kvtop.model.profile.model import Split
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import merge_counts
from kvtop.model.profile.tree import Groups
from kvtop.model.state.run_state import RunState
from kvtop.report.blocks import Block, Section, Table, Text
from kvtop.report.inputs import ReportInput
from kvtop.report.tables.functions import (
    function_table,
    independent_share,
    reported_function,
    with_enough_samples,
)
from kvtop.util.formatting import amount, integer_text

_MAX_FUNCTIONS = 15
_MIN_PROCESS_SHARE = 0.05
"""A process needs this fraction of the profile to get its own function table."""
_MAX_PROCESS_TABLES = 8
_SAME_SELF_TIME = "Self time includes library, runtime and kernel code, as under Hot functions."
_OWN_SELF_TIME = (
    "In this table, self time is only a function's own code. The library, runtime and kernel "
    "functions that it calls have their own rows."
)
_ROLE_GROUPS = {
    "nodes": frozenset((Role.LEADER, Role.FOLLOWER, Role.CANDIDATE, Role.UNKNOWN)),
    "leader": frozenset((Role.LEADER,)),
    "followers": frozenset((Role.FOLLOWER,)),
    "clients": frozenset((Role.CLIENT,)),
}


def function_sections(source: ReportInput) -> list[Section]:
    """Return a section with the main function table, and a collapsed one with further tables."""
    note = (
        "Self time includes the standard library, runtime and kernel code that a function "
        "calls directly. In a native program, system libraries are listed separately. "
        "Total time includes all its callees."
    )
    if source.samples_per_weight:
        note += " ± is the sampling error of self time, at 95% confidence."
    main, *others = _tables(source)
    more: list[Block] = [*others, Text(_SAME_SELF_TIME, muted=True)] if others else []
    symbols = _symbol_table(source)
    if symbols.rows and symbols.rows != main.rows:
        more += [symbols, Text(_OWN_SELF_TIME, muted=True)]
    return [
        Section("functions", "Hot functions", [main, Text(note, muted=True)], collapsed=False),
        Section("more-functions", "More functions", more),
    ]


def _tables(source: ReportInput) -> list[Table]:
    tables = []
    for name, counts in _groups_to_show(source).items():
        functions = listed_functions(source.table, counts)
        if source.recorded is not None:
            functions = SourceLocator(source.recorded.state).locate(functions, counts)
        total, independent = sum(counts.values()), independent_share(source.profile)
        tables.append(_function_table(source, name, functions, total, independent))
    return tables


def _symbol_table(source: ReportInput) -> Table:
    counts = merge_counts(source.native.positive_groups(Split.NONE).values())
    name = "with libraries, kernel and runtime"
    return _function_table(source, name, listed_symbols(source.table, counts), sum(counts.values()))


def _groups_to_show(source: ReportInput) -> Groups:
    """Return the stack counts for each function table, keyed by the table's name."""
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
    """Return a table of the top functions.

    ``total`` is the weight of all stacks that the table covers, including idle time and anything
    else that belongs to no function.
    """
    per_weight = source.samples_per_weight

    def weight_text(weight: int) -> str:
        return integer_text(weight * per_weight) if per_weight else amount(weight, source.unit)

    top = [reported_function(source.table, function) for function in functions[:_MAX_FUNCTIONS]]
    table = function_table(
        with_enough_samples(top, per_weight, independent_share) if per_weight else top,
        total * per_weight * independent_share,
        ("Self", "Total", "Samples" if per_weight else "Weight", "Function"),
        weight_text,
        with_error=True,
    )
    remark = "" if table.rows else "; no function has enough for a share"
    return replace(table, caption=f"{name}: {amount(total, source.unit)}{remark}")
