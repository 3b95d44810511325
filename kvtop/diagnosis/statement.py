"""The sentence that says where the time goes: ``build_csv (slow.py:17) uses 57% of CPU time``."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import Struct

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.function_tables import CpuFunctions, WaitFunction
from kvtop.analysis.requests.routes import Traffic
from kvtop.diagnosis.context import Context
from kvtop.diagnosis.messages.phrases import (
    activity,
    function_location,
    function_name,
    without_outer_scopes,
)
from kvtop.diagnosis.units import percent
from kvtop.model.events import ThreadState

MIN_SAMPLES_FOR_SHARE = 20
"""With fewer, one stray sample moves a function's share by more than five points."""


class Tables(Struct, frozen=True):
    """The panes' tables, which findings quote. Those of functions are computed when needed."""

    cpu: Callable[[], CpuFunctions]
    waits: Callable[[], Sequence[WaitFunction]]
    traffic: Traffic | None = None


class Statement(Struct, frozen=True):
    """The sentence that says where the time goes: a subject, a predicate and a share."""

    function: AppFunction | None
    subject: str
    predicate: str
    wait_share: str = ""
    """It moves to the detail if the headline has no room for it."""
    note: str = ""
    """A further sentence that qualifies the share."""

    @property
    def without_share(self) -> str:
        """The sentence without the share of a wait."""
        return f"{self.subject} {self.predicate}"

    @property
    def full(self) -> str:
        """The whole sentence, without a final period."""
        if not self.wait_share:
            return self.without_share
        return f"{self.without_share} ({self.wait_share})"

    @property
    def shortest(self) -> str:
        """The sentence without the source location as well."""
        subject = function_name(self.function) if self.function else self.subject
        return f"{subject} {self.predicate}"

    def fitted(self, width: int) -> str:
        """Return the sentence with the scopes of the function's name dropped to fit a width.

        It is longer than that if even the bare name is too long.
        """
        if self.function is None:
            return self.without_share
        excess = len(self.without_share) - width
        name = without_outer_scopes(function_name(self.function), excess)
        return f"{function_location(self.function, name)} {self.predicate}"

    def is_about(self, function: AppFunction | None) -> bool:
        """Return whether this function is the subject."""
        if self.function is None or function is None:
            return False
        return self.function.frame == function.frame


def make_statement(context: Context, tables: Tables) -> Statement:
    """Return the statement about a bottleneck, with its current share from the tables."""
    function = context.function
    if function is None and context.code:
        row = None if context.code_row is None else tables.cpu().find(context.code_row)
        share = f"{percent(row.self_share if row else context.code_cpu_share)} of CPU time"
        if context.code_is_part:
            return Statement(None, share, f"is in native code, mostly {context.code}")
        return Statement(None, context.code, f"uses {share}")
    if function is not None and context.wait.state is ThreadState.ON_CPU:
        return _cpu_statement(context, function, tables.cpu())
    if context.wait.state is ThreadState.ON_CPU:
        subject = context.process or "The program"
        return Statement(None, subject, "is CPU-bound, with no single hot function")
    return _wait_statement(context, tables.waits())


def _cpu_statement(context: Context, function: AppFunction, table: CpuFunctions) -> Statement:
    row = table.find(function.frame)
    if row is None and context.hot_path is not None:
        row = function  # It has left the window since the rules ran.
    if row is None or table.profile.total < MIN_SAMPLES_FOR_SHARE:
        return Statement(function, function_location(function), activity(context.wait))
    row = row._replace(within=function.within)
    total, own = percent(row.total_share), percent(row.self_share)
    if own != total and context.hot_path is not None and context.hot_path.ends_in_entry_point:
        return Statement(row, function_location(row), f"uses {own} of CPU time itself")
    note = "" if own == total else f"That includes callees; self time is {own}."
    return Statement(row, function_location(row), f"uses {total} of CPU time", note=note)


def _wait_statement(context: Context, table: Sequence[WaitFunction]) -> Statement:
    function, share = context.function, ""
    row = _find_wait(table, context) if context.waits_itself else None
    if row is not None:
        share = f"{percent(row.share)} of active time"
    subject = function_location(function) if function else context.process or "The program"
    return Statement(function, subject, activity(context.wait), share)


def _find_wait(table: Sequence[WaitFunction], context: Context) -> WaitFunction | None:
    frame = context.function.frame if context.function else None
    in_state = (row for row in table if row.state is context.wait.state)
    return next((row for row in in_state if (row.function and row.function.frame) == frame), None)
