"""The diagnosis pane: why the target is slow, the line of code, and what to try."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace
from textual import events
from textual.strip import Strip
from typing_extensions import override

from kvtop.analysis.hot_path import HotPath
from kvtop.analysis.wall_time.slices import total_seconds
from kvtop.diagnosis.messages.phrases import abbreviated_paths
from kvtop.diagnosis.model import Diagnosis, Finding, Severity
from kvtop.model.events import ThreadState
from kvtop.report.tables.routes import findings_about
from kvtop.session.base import Step
from kvtop.util.sanitize import safe_text
from kvtop.widgets.cluster import ClusterPane
from kvtop.widgets.keys import Key
from kvtop.widgets.profile_quality import ProfileQuality
from kvtop.widgets.samples import open_label
from kvtop.widgets.toolkit.border import Label, key_label, text_label
from kvtop.widgets.toolkit.line import Piece, clip_middle, width_of, wrap
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.syntax import highlight_line
from kvtop.widgets.viewer import RunViewer
from kvtop.workload.supervisor.protocol import RemoveHotspot

_MAX_TEXT_LENGTH = 600
_INDENT = "  "
_OWN_PROGRAM_HINT = text_label("your own program: kvtop PID, or kvtop -- COMMAND")
_SYMBOL_AND_STYLE = {
    Severity.INFO: ("●", "bold"),
    Severity.WARNING: ("▲", "warn bold"),
    Severity.CRITICAL: ("✕", "bad bold"),
}
# If there are more lines than fit, those with the highest rank are left out.
(
    _HEADLINE,
    _SOURCE,
    _QUALITY,
    _INVITATION,
    _DETAIL,
    _RECOMMENDATION,
    _REST_OF_DETAIL,
    _CONTINUATION,
    _OTHER_FINDING,
) = range(9)


class _Line(Struct, frozen=True):
    pieces: list[Piece]
    rank: int
    finding: int | None = None
    """The index of the finding that the line belongs to."""


class DiagnosisPane(Pane):
    """Shows the selected finding in full, and the headlines of the others if there is room."""

    NAME = "Diagnosis"
    KEYS: ClassVar[tuple[Key, ...]] = (Key("up,k down,j", "move(-1) move(1)"),)
    DEFAULT_CSS = """
    DiagnosisPane {
        padding: 0 1;
        &.warning { border: round $warning; & > .pane--frame { color: $warning; } }
        &.critical { border: round $error; & > .pane--frame { color: $error; } }
    }
    """

    def __init__(self, viewer: RunViewer, cluster: ClusterPane | None = None) -> None:
        """With the pane of a ``cluster``, it also says which fault keys to press."""
        super().__init__(viewer.state)
        self._viewer = viewer
        self._cluster = cluster
        self._has_problems = False
        self.quality = ProfileQuality(viewer.state)
        self.findings: Sequence[Finding] = ()
        """The problems, the worst first; without any, the summary."""
        self._cursor = 0
        self._pending = ""
        self._steps: Sequence[Step] = ()
        self._quality_problem = ""
        self._finding_of_line: list[int | None] = []

    @override
    def data_revision(self) -> object:
        session = self._viewer.session
        diagnosis = session.diagnosis(self._viewer.scope)
        self.quality.update(self._viewer.scope)
        self._steps = session.steps
        self.findings = () if self._steps else _shown_findings(diagnosis)
        self._pending = (session.epilogue if session.ended else "") or diagnosis.pending
        self._quality_problem = self.quality.problem(_unsymbolized_share(diagnosis))
        self._has_problems = bool(diagnosis.findings)
        texts = self.findings, self._steps, self._pending, self._quality_problem
        keys = None if self._cluster is None else (self._cluster.chosen, self._can_remove_hotspot)
        return texts, keys, self._invitation(), self.state.sources.revision

    def _invitation(self) -> str:
        if self._cluster is None or not self._viewer.session.is_example:
            return ""
        return self._cluster.invitation() if self.findings and not self._has_problems else ""

    @override
    def update_data(self) -> None:
        self._cursor = max(0, min(self._cursor, len(self.findings) - 1))
        severity = self.findings[0].severity if self.findings else Severity.INFO
        self.set_class(severity is Severity.WARNING, "warning")
        self.set_class(severity is Severity.CRITICAL, "critical")

    @property
    def chosen(self) -> Finding | None:
        """The finding that enter opens."""
        return self.findings[self._cursor] if self._cursor < len(self.findings) else None

    @override
    def status_labels(self) -> Sequence[Label]:
        if len(self.findings) < 2:
            return []
        position = f"finding {self._cursor + 1} of {len(self.findings)}"
        return [key_label("↑↓", position) if self.has_focus else text_label(position)]

    @override
    def footer_labels(self) -> Sequence[Label]:
        labels = []
        if self.has_focus and self.chosen is not None:
            labels.append(key_label("enter", self.enter_label, "app.open_selection"))
        if self._can_remove_hotspot:
            labels.append(key_label("h", "remove hotspot", "screen.fault('h')"))
        elif self._viewer.session.is_example and not self._has_problems:
            labels.append(_OWN_PROGRAM_HINT)
        return labels

    @property
    def _can_remove_hotspot(self) -> bool:
        if self._cluster is None or not self._cluster.offers_fault("h"):
            return False
        return isinstance(self._cluster.fault_of("h"), RemoveHotspot)

    @property
    def enter_label(self) -> str:
        """The word for what enter opens; '' without a finding."""
        if self.chosen is None:
            return ""
        function = self.chosen.function
        return "evidence" if function is None else open_label(self._viewer, function.frame)

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        lines = self._all_lines(width, expand_all=True)
        if len(lines) > height:
            lines = _fitted(self._all_lines(width, expand_all=False), height)
            if self._cuts_hot_path(lines):
                lines = _fitted(self._all_lines(width, expand_all=False, path_first=True), height)
        self._finding_of_line = [line.finding for line in lines]
        return [self.line(line.pieces) for line in lines]

    def _cuts_hot_path(self, lines: Sequence[_Line]) -> bool:
        if not self.findings:
            return False
        shown = " ".join(text.strip() for line in lines for text, _ in line.pieces if text.strip())
        return self.findings[self._cursor].hot_path_sentence not in shown

    def _all_lines(self, width: int, expand_all: bool, path_first: bool = False) -> list[_Line]:
        lines = []
        for index, finding in enumerate(self.findings):
            if expand_all or index == self._cursor:
                lines += self._finding_lines(index, width, path_first)
            else:
                symbol, _ = _SYMBOL_AND_STYLE[finding.severity]
                headline = [(f"{symbol} {safe_text(finding.headline)}", self.style("dim"))]
                lines.append(_Line(headline, _OTHER_FINDING, index))
        if self._steps:
            lines.append(self._steps_line())
        elif not self.findings:
            lines += self._paragraph("○ ", self._pending, "dim", _HEADLINE, width)
        lines += self._paragraph(_INDENT, self._invitation(), "", _INVITATION, width)
        return lines + self._paragraph("! ", self._quality_problem, "warn", _QUALITY, width)

    def _steps_line(self) -> _Line:
        """Mark the steps as done, under way, or still to come."""
        current = next((step for step in self._steps if not step.is_done), None)
        pieces = []
        for step in self._steps:
            text = f"{safe_text(step.text)}   "
            if step.is_done:
                pieces += [("✓ ", self.style("good")), (text, self.plain)]
            elif step is current:
                pieces.append((f"○ {text}", self.style("bold")))
            else:
                pieces.append((f"· {text}", self.style("dim")))
        return _Line(pieces, _HEADLINE)

    def _finding_lines(self, index: int, width: int, path_first: bool) -> list[_Line]:
        finding = self.findings[index]
        symbol, style = _SYMBOL_AND_STYLE[finding.severity]
        if self.has_focus and len(self.findings) > 1 and index == self._cursor:
            style += " cursor"
        lines = self._paragraph(f"{symbol} ", finding.headline, style, _HEADLINE, width)
        detail = safe_text(finding.detail, _MAX_TEXT_LENGTH)
        headline_width = sum(width_of(text) for text, _ in lines[-1].pieces)
        if path_first:
            lines.append(self._hot_path_line(finding, width))
            rest = finding.detail.replace(finding.hot_path_sentence, "")
            lines += self._paragraph(_INDENT, rest, "", _REST_OF_DETAIL, width)
        elif detail and headline_width + 2 + width_of(detail) <= width:
            lines[-1].pieces.append((f"  {detail}", self.plain))
        else:
            lines += self._paragraph(_INDENT, detail, "", _DETAIL, width)
        lines += self._source_line(finding)
        prefix = f"{_INDENT}Try: "
        lines += self._paragraph(prefix, self._recommendation(finding), "", _RECOMMENDATION, width)
        return [replace(line, finding=index) for line in lines]

    def _recommendation(self, finding: Finding) -> str:
        """Add the key that carries out the advice. Rules leave it out, since reports have none."""
        keys = "" if self._cluster is None else self._cluster.remedy(finding.node_problems)
        return f"{finding.recommendation} ({keys})" if keys else finding.recommendation

    def _hot_path_line(self, finding: Finding, width: int) -> _Line:
        """Abbreviate the hot path to one line. Its last calls matter most."""
        prefix = f"{_INDENT}Hot path: "
        room = width - len(prefix)
        forms = [safe_text(form) for form in abbreviated_paths(HotPath(finding.hot_path))]
        path = next((form for form in forms if width_of(form) <= room), forms[-1])
        return _Line([(prefix + clip_middle(path, room), self.plain)], _DETAIL)

    def _paragraph(self, prefix: str, text: str, style: str, rank: int, width: int) -> list[_Line]:
        """Wrap a text after a prefix. Its later lines are the first to be left out."""
        lines = []
        prefix_style = self.style(style or "dim")
        parts = wrap(safe_text(text, _MAX_TEXT_LENGTH), width - len(prefix))
        for number, part in enumerate(parts):
            lead = prefix if number == 0 else " " * len(prefix)
            is_essential = number == 0 or rank <= _QUALITY
            pieces = [(lead, prefix_style), (part, self.style(style))]
            lines.append(_Line(pieces, rank if is_essential else _CONTINUATION))
        return lines

    def _source_line(self, finding: Finding) -> list[_Line]:
        function = finding.function
        if function is None:
            return []
        code = self.state.sources.line(function.file, function.line)
        if not code or not code.strip():
            return []
        location = safe_text(f"{function.file.rpartition('/')[2]}:{function.line}")
        pieces = [(f"{_INDENT}{location}  ", self.style("dim"))]
        pieces += highlight_line(code.strip(), function.file, self.app.current_theme.dark)
        return [_Line(pieces, _SOURCE)]

    def action_move(self, step: int) -> None:
        """Select the next or the previous finding."""
        self._cursor = max(0, min(self._cursor + step, len(self.findings) - 1))
        self.redraw()

    @override
    def open_selection(self) -> None:
        if self.findings:
            self._viewer.show_evidence(self.findings[self._cursor])

    def on_click(self, event: events.Click) -> None:
        """Select the clicked finding."""
        offset = event.get_content_offset(self)
        if offset is None or offset.y >= len(self._finding_of_line):
            return
        index = self._finding_of_line[offset.y]
        if index is not None:
            self._cursor = index
            self.open_selection()


class RouteDiagnosisPane(DiagnosisPane, can_focus=False):
    """Shows only the finding about one route. It is hidden until there has been one."""

    def __init__(self, viewer: RunViewer, route: str) -> None:
        super().__init__(viewer)
        self._route = route
        self.display = False

    @override
    def data_revision(self) -> object:
        diagnosis = self._viewer.session.diagnosis(self._viewer.scope)
        self.findings = findings_about(self._route, diagnosis.findings)
        self._pending = "No finding is about this route now."
        return self.findings, self.state.sources.revision

    @override
    def update_data(self) -> None:
        super().update_data()
        if self.findings:
            self.display = True


def _shown_findings(diagnosis: Diagnosis) -> Sequence[Finding]:
    if diagnosis.findings or diagnosis.summary is None or diagnosis.pending:
        return diagnosis.findings
    return (diagnosis.summary,)


def _unsymbolized_share(diagnosis: Diagnosis) -> float:
    """Return the share (0..1) of on-CPU time that no named function accounts for."""
    if diagnosis.account is not None and diagnosis.account.is_mostly_children:
        return 0.0  # Commands account for it.
    on_cpu = [piece for piece in diagnosis.breakdown.active if piece.state is ThreadState.ON_CPU]
    unnamed = [piece for piece in on_cpu if piece.traits.function is None]
    return total_seconds(unnamed) / (total_seconds(on_cpu) or 1.0)


def _fitted(lines: Sequence[_Line], height: int) -> list[_Line]:
    kept = list(lines)
    while len(kept) > height:
        _drop_least_important(kept)
    return kept


def _drop_least_important(lines: list[_Line]) -> None:
    """Remove one line. If it continued a sentence, the line before it gets an ellipsis."""
    index = max(range(len(lines)), key=lambda number: (lines[number].rank, number))
    rank = lines.pop(index).rank
    if rank == _CONTINUATION or (index > 0 and rank == lines[index - 1].rank == _QUALITY):
        pieces = lines[index - 1].pieces
        text, style = pieces[-1]
        pieces[-1] = f"{text} …", style
