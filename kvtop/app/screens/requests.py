"""The requests screen: why requests were slow, the slowest ones, and a waterfall of one."""

from __future__ import annotations

from heapq import nlargest
from typing import ClassVar

from textual.app import ComposeResult
from textual.widgets import Static
from typing_extensions import override

from kvtop.analysis.requests.attribution import measured_requests
from kvtop.analysis.requests.blocking_thread import functions_during_stalls
from kvtop.analysis.requests.cluster_stalls import MAX_REQUESTS, Explanation
from kvtop.analysis.requests.stages import AnyRequest, Request
from kvtop.app.screens.base import PaneScreen
from kvtop.diagnosis.model import Diagnosis, Kind
from kvtop.diagnosis.wording.requests import describe_explanation, describe_slowest
from kvtop.model.profile.frames import Frame
from kvtop.report.tables.routes import findings_about
from kvtop.widgets.key_bar import KeyBar
from kvtop.widgets.keys import Key
from kvtop.widgets.requests import RequestTable, Waterfall
from kvtop.widgets.samples import open_label
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.tracks import shown_time
from kvtop.widgets.viewer import RunViewer

_ZOOMED = "zoomed"


class RequestsScreen(PaneScreen):
    """Shows the slowest requests of the time window under their explanation."""

    FOOTER_LABELS: ClassVar[dict[str, str]] = {"enter": "waterfall", "r": ""}
    DEFAULT_CSS = """
    RequestsScreen {
        & > Static { height: auto; max-height: 4; padding: 0 1; text-style: bold; }
        & > RequestTable { height: 1fr; }
        & > Waterfall { height: 1fr; }
        &.zoomed > RequestTable { display: none; }
    }
    """

    viewer: RunViewer

    def __init__(self, viewer: RunViewer, route: str | None = None) -> None:
        """With a ``route``, only its requests are shown."""
        super().__init__(viewer)
        self._route = route
        self._requests: list[AnyRequest] = []
        self.explanation = Explanation()
        self._summary = Static(markup=False)
        self.waterfall = Waterfall(viewer)
        self.pane = self.table = RequestTable(viewer, self.waterfall)

    @override
    def compose(self) -> ComposeResult:
        yield self._summary
        yield self.table
        yield self.waterfall
        yield KeyBar()

    @override
    def on_mount(self) -> None:
        self.reopen()

    @override
    def reopen(self) -> None:
        diagnosis = self.viewer.session.recent_diagnosis(self.viewer.scope)
        if diagnosis is None:
            self._summary.update("")
            self.call_after_refresh(self._refresh_if_open)  # The first paint must not wait for it.
        else:
            self._show(diagnosis)

    def _refresh_if_open(self) -> None:
        if self in self.app.screen_stack:
            self.refresh_data()

    @override
    def forget(self) -> None:
        super().forget()
        self._requests, self.explanation = [], Explanation()
        self.remove_class(_ZOOMED)
        self.set_focus(self.table)

    @override
    def refresh_data(self) -> None:
        self.viewer.session.keep_details_fresh(self.viewer.scope)
        diagnosis = self.viewer.session.diagnosis(self.viewer.scope)
        if self.table.awaits_items or diagnosis.requests is not self.explanation:
            self._show(diagnosis)

    def _show(self, diagnosis: Diagnosis) -> None:
        self.explanation = diagnosis.requests
        self._requests = self._slowest()
        self._summary.update(self._text(diagnosis))
        self.table.show(self._requests, time_text(self.state, self.viewer.scope))
        if self.has_class(_ZOOMED) and not self._requests:
            self._toggle_zoom()  # Back to the table, because the waterfall is about to go.
        self.waterfall.display = bool(self._requests)
        self.show_hints()

    def _slowest(self) -> list[AnyRequest]:
        if self._route is None:
            return list(self.explanation.requests)
        # The slowest of all routes need not include any of this one.
        measured = measured_requests(self.state, *shown_time(self.viewer))
        own = (request for request in measured if request.name == self._route)
        return nlargest(MAX_REQUESTS, own, key=lambda request: request.seconds)

    @override
    def footer_label(self, key: Key) -> str:
        if key.key == "enter" and not self._requests:
            return ""
        if key.key == "enter" and self._function is not None:
            return open_label(self.viewer, self._function)
        return super().footer_label(key)

    def _text(self, diagnosis: Diagnosis) -> str:
        findings = diagnosis.findings
        if not self._requests:
            return findings[0].sentences if findings and not self._route else diagnosis.pending
        if isinstance(self._requests[0], Request):
            about = findings_about(self._route, findings)
            return about[0].headline if about else describe_slowest(self._requests[0])
        start, end = self.viewer.scope.bounds(self.state.perf.last_time)
        headline = describe_explanation(self.explanation).headline
        if self.explanation.evidence is None or start is None or end is None:
            return headline
        # Prefer the dashboard's wording, which changes only when the cause does.
        texts = (finding.headline for finding in findings if finding.kind is Kind.REQUESTS)
        text = next(texts, headline)
        ran = functions_during_stalls(self.state, self.explanation, start, end)
        functions = ", ".join(
            f"{item.function.symbol} {item.share:.0%} (usually {item.usual_share:.0%})"
            for item in ran[:2]
        )
        return f"{text}\n{self.explanation.process} ran {functions}" if ran else text

    @override
    def open_selection(self) -> None:
        if self._function is not None:
            self.waterfall.open_selection()
        else:
            self._toggle_zoom()

    @property
    def _function(self) -> Frame | None:
        """The function that enter opens."""
        function = self.waterfall.function if self.focused is self.waterfall else None
        return None if function is None else function.frame

    def _toggle_zoom(self) -> None:
        """Show the waterfall alone, or the table again."""
        if not self.waterfall.display:
            return
        self.toggle_class(_ZOOMED)
        self.set_focus(self.waterfall if self.has_class(_ZOOMED) else self.table)

    @override
    def back(self) -> None:
        if self.has_class(_ZOOMED):
            self._toggle_zoom()
        elif self.table.pattern is not None:
            self.table.set_filter(None)
        else:
            self.dismiss()


def show(viewer: RunViewer, name: str) -> None:
    """Open the requests screen."""
    viewer.open_kept(RequestsScreen)
