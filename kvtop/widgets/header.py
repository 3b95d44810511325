"""The top line of the dashboard: what is watched, its state, and which time is shown."""

from __future__ import annotations

from typing import override

from msgspec import Struct
from msgspec.structs import replace
from textual.strip import Strip

from kvtop.analysis.cluster.health import ClusterCondition, assess_cluster
from kvtop.diagnosis.model import Diagnosis, Kind, LoadVerdict, Severity
from kvtop.util.formatting import moment
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.time_labels import is_whole_run, short_window_text, window_text
from kvtop.widgets.toolkit.line import Span, clip, width_of
from kvtop.widgets.toolkit.pane import Pane

_BRAND = " kvtop "
_GAP = 3
_MIN_TITLE_WIDTH = 8
_RANK_OF_WINDOW = 1
_USUAL_WIDTH_OF_ITEMS = 50
"""Cells reserved for the badge and the time window when deciding whether to shorten the title. With
their actual width, which varies, the end of the title would flicker.
"""
_LOAD_BADGES = {
    LoadVerdict.OVERLOADED: ("▲ overloaded", "warn bold"),
    LoadVerdict.SLOW: ("▲ slow", "warn bold"),
    LoadVerdict.FAILING: ("▲ errors", "warn bold"),
    LoadVerdict.UNTIMED: ("○ latency unknown", "dim"),
    LoadVerdict.MEASURING: ("○ measuring", "dim"),
}
_CLUSTER_BADGES = {
    ClusterCondition.STARTING: ("○ starting", "dim"),
    ClusterCondition.HEALTHY: ("● healthy", "good bold"),
    ClusterCondition.DEGRADED: ("▲ degraded", "warn bold"),
    ClusterCondition.ELECTING: ("◆ electing", "kernel bold"),
    ClusterCondition.UNKNOWN: ("? no answer", "warn bold"),
    ClusterCondition.NO_QUORUM: (" NO QUORUM ", "loud"),
}


class _Item(Struct, frozen=True):
    """An item on the right of the header. If space is short, the highest rank is dropped first."""

    text: str
    style: str = "dim"
    rank: int = 0
    short_text: str = ""
    """A shorter text to use if the title would otherwise be truncated."""


class Header(Pane, can_focus=False):
    """The dashboard's top line, with the title, a status badge and the time window."""

    DEFAULT_CSS = """
    Header {
        dock: top;
        height: 1;
        border: none;
        background: $panel;
        &:ansi { border: none; background: ansi_default; }
    }
    """

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self._shown: list[_Item] = []

    @override
    def data_revision(self) -> object:
        self._shown = self._items()
        return self.state.title, self._shown

    def _items(self) -> list[_Item]:
        state, viewer = self.state, self._viewer
        items = self._state()
        if viewer.scope.tids is not None:
            items.append(_Item(f" only {viewer.thread_name} (esc: all) ", "brand"))
        elif viewer.label is not None:
            items.append(_Item(f" only {safe_text(viewer.label)} (esc: all) ", "brand"))
        items.append(_Item(f"up {moment(state.newest - state.info.started)[1:]}", rank=2))
        if state.stale_collectors:
            items.append(_Item("▲ stale", "warn bold"))
        elif state.pipeline is not None:
            items.append(_Item(state.pipeline.rate_text, rank=3))
        shown_time = window_text(state, viewer.scope)
        if viewer.scope.range is None or viewer.paused or is_whole_run(state, viewer.scope):
            items.append(
                _Item(shown_time, "", _RANK_OF_WINDOW, short_window_text(state, viewer.scope))
            )
        else:
            items.append(_Item(f" {shown_time} (esc: now) ", "brand"))
        return items

    def _state(self) -> list[_Item]:
        session, scope = self._viewer.session, self._viewer.scope
        health = assess_cluster(self.state)
        diagnosis = session.diagnosis(scope)
        if health is not None and not health.has_roles and (session.ended or not health.problems):
            health = None  # Too little is known about the cluster to call it healthy.
        if health is not None and session.steps:
            return [_Item(*_CLUSTER_BADGES[ClusterCondition.STARTING])]
        if health is not None:
            is_past = scope.range is not None and not is_whole_run(self.state, scope)
            condition = diagnosis.cluster_condition if is_past else health.condition
            if condition is None:
                return []
            badge = cluster_badge(condition, diagnosis)
            if health.unseen and badge == _CLUSTER_BADGES[ClusterCondition.HEALTHY]:
                badge = "● no problem seen", "good bold"
            return [_Item(*badge)]
        if session.ended:
            style = "bold" if self.state.command_succeeded else "loud"
            return [_Item(f" {safe_text(session.epilogue) or 'exited'} ", style)]
        if any(finding.kind is Kind.CRASH for finding in diagnosis.findings):
            return [_Item(" CRASH ", "loud")]
        if any(finding.severity is not Severity.INFO for finding in diagnosis.findings):
            return [_Item(*_LOAD_BADGES[LoadVerdict.SLOW])]
        return [_Item("● busy", "bold")] if diagnosis.findings else []

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        title, items = safe_text(self.state.title), list(self._shown)
        room = width - len(_BRAND) - 2
        if width_of(title) > room - _USUAL_WIDTH_OF_ITEMS:
            title, _, _ = title.partition(", ")
        while len(items) > 1:
            last = max(reversed(items), key=lambda item: item.rank)
            # The filter and the time window matter more than the title.
            title_width = _MIN_TITLE_WIDTH if last.rank <= _RANK_OF_WINDOW else room // 2
            if min(width_of(title), title_width) + _width_of(items) <= room:
                break
            items.remove(last)
        if width_of(title) + _width_of(items) > room:
            items = [replace(item, text=item.short_text or item.text) for item in items]
        title = clip(title, max(0, room - _width_of(items)))
        name, separator, details = title.partition(", ")
        spans: list[Span] = [(_BRAND, "brand"), (f" {name}", "bold"), (separator + details, "dim")]
        spans.append((" " * (room - width_of(title) - _width_of(items)), ""))
        for item in items:
            spans += [(" " * _GAP, ""), (item.text, item.style)]
        return [self.line_of(*spans)]


def cluster_badge(condition: ClusterCondition, diagnosis: Diagnosis) -> tuple[str, str]:
    """Return the text and style of a cluster's badge, which agrees with the diagnosis's verdict."""
    if condition is not ClusterCondition.HEALTHY:
        return _CLUSTER_BADGES[condition]
    if diagnosis.load_verdict is not None:
        return _LOAD_BADGES[diagnosis.load_verdict]
    # Ignore findings of the cluster kind: a past election leaves the cluster healthy.
    others = (finding for finding in diagnosis.findings if finding.kind is not Kind.CLUSTER)
    is_slow = any(finding.severity is not Severity.INFO for finding in others)
    return _LOAD_BADGES[LoadVerdict.SLOW] if is_slow else _CLUSTER_BADGES[condition]


def _width_of(items: list[_Item]) -> int:
    return sum(_GAP + width_of(item.text) for item in items)
