"""Why were requests slow? The sentence, the slowest ones, and one of them as a waterfall."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.widgets import Static

from kvtop.analysis.requests.blocking_thread import functions_during_stalls
from kvtop.analysis.requests.tail_latency import Explanation
from kvtop.app.screens.base import PaneScreen
from kvtop.diagnosis.messages.requests import describe_explanation
from kvtop.diagnosis.model import Diagnosis, Kind
from kvtop.widgets.key_bar import KeyBar
from kvtop.widgets.requests import RequestTable, Waterfall
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.viewer import RunViewer

_ZOOMED = "zoomed"


class RequestsScreen(PaneScreen):
    WORDS: ClassVar[dict[str, str]] = {"enter": "waterfall", "r": ""}
    DEFAULT_CSS = """
    RequestsScreen {
        & > Static { height: auto; max-height: 4; padding: 0 1; text-style: bold; }
        & > RequestTable { height: 1fr; }
        & > Waterfall { height: 1fr; }
        &.zoomed > RequestTable { display: none; }
    }
    """

    viewer: RunViewer

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.explanation = Explanation()
        self._sentence = Static(markup=False)
        self.waterfall = Waterfall(self.state, id="waterfall")
        self.pane = self.table = RequestTable(viewer, self.waterfall)

    def compose(self) -> ComposeResult:
        yield self._sentence
        yield self.table
        yield self.waterfall
        yield KeyBar()

    def on_mount(self) -> None:
        self._show()

    @property
    def _diagnosis(self) -> Diagnosis:
        return self.viewer.session.diagnosis(self.viewer.scope)

    def refresh_data(self) -> None:
        if self._diagnosis.requests is not self.explanation:
            self._show()

    def _show(self) -> None:
        self.explanation = self._diagnosis.requests
        self._sentence.update(self._text())
        self.table.show(list(self.explanation.requests), time_text(self.state, self.viewer.scope))
        self.waterfall.display = bool(self.explanation.requests)

    def _text(self) -> str:
        if not self.explanation.requests:
            findings = self._diagnosis.findings
            return findings[0].text if findings else self._diagnosis.pending
        start, end = self.viewer.scope.bounds(self.state.ring.last_time)
        headline = describe_explanation(self.explanation).headline
        if self.explanation.evidence is None or start is None or end is None:
            return headline
        # The text of the first screen, which changes only with the cause.
        findings = self._diagnosis.findings
        texts = (finding.detail for finding in findings if finding.kind is Kind.REQUESTS)
        text = next(texts, headline)
        ran = functions_during_stalls(self.state, self.explanation, start, end)
        functions = ", ".join(
            f"{f.function.symbol} {100 * f.share:.0f} % (usually {100 * f.usual_share:.0f} %)"
            for f in ran[:2]
        )
        return f"{text}\n{self.explanation.process} ran {functions}" if ran else text

    def look_closer(self) -> None:
        """Show the waterfall alone, or the table again."""
        if not self.waterfall.display:
            return
        self.toggle_class(_ZOOMED)
        (self.waterfall if self.has_class(_ZOOMED) else self.table).focus()

    def back(self) -> None:
        if self.has_class(_ZOOMED):
            self.look_closer()
        elif self.table.pattern is not None:
            self.table.set_filter(None)
        else:
            self.dismiss()


def show(viewer: RunViewer, name: str) -> None:
    viewer.open_screen(RequestsScreen(viewer))
