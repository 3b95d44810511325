"""The live flamegraph as a pane of a dashboard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import override

from kvtop.model.profile.tree import ROOT
from kvtop.util.formatting import plural
from kvtop.widgets.flamegraph.live import LiveFlamegraph
from kvtop.widgets.samples import has_too_few_samples, hidden_frames_label, own_time_text
from kvtop.widgets.toolkit.border import Label, key_label, text_label
from kvtop.widgets.toolkit.line import Span
from kvtop.widgets.tracks import is_live

_LABEL_MARGIN_CELLS = 4
_MIN_WIDTH_FOR_LEGEND, _MIN_WIDTH_FOR_WHOLE_LEGEND = 76, 114
_LEGEND = (
    *(("  █", "app"), (" application", "dim")),
    *(("  █", "native"), (" libraries", "dim")),
    *(("  █", "kernel"), (" kernel", "dim")),
)
_LEGEND_OF_DIAGNOSED = ("  █", "bad"), (" diagnosed", "dim")
_REST_OF_LEGEND = (("  █ no symbols  highlighted: widest branch", "dim"),)


class FlamegraphPane(LiveFlamegraph):
    """The live flamegraph, with the dashboard's key hints in its border."""

    @override
    def title_label(self) -> Label:
        """Return the title, and the meaning of the colors unless the footer has a legend."""
        title = super().title_label()
        has_room = self.size.width >= _MIN_WIDTH_FOR_LEGEND
        if self.footer_height or self.palette.mono or not has_room:
            return title
        rest: Sequence[Span] = ()
        if self.diagnosed is not None and self.diagnosed in self.state.tree.frame_ids:
            rest = _LEGEND_OF_DIAGNOSED
        elif self.size.width >= _MIN_WIDTH_FOR_WHOLE_LEGEND:
            rest = _REST_OF_LEGEND
        return title._replace(spans=(*title.spans, *_LEGEND, *rest))

    @override
    def status_labels(self) -> Sequence[Label]:
        own_time = own_time_text(self._viewer)
        labels = [text_label(own_time, "accent")] if own_time else []
        if not is_live(self._viewer) or self._viewer.paused:
            return labels
        if self._viewer.state.has_stale_samples:
            return [*labels, text_label("stale", "warn")]
        return [*labels, text_label("live", "good")]

    @override
    def footer_labels(self) -> Sequence[Label]:
        samples = self.state.tree.total[ROOT]
        labels = self._selection_labels()
        if samples and self.first_row and has_too_few_samples(samples):
            labels.append(text_label(f"only {plural(samples, 'sample')}"))
        if self.hidden_outer_functions:
            maximize = f"screen.maximize_pane({self.number})"
            labels.append(hidden_frames_label("outer", str(self.number), maximize))
        elif self.hides_frames and samples:
            labels.append(hidden_frames_label("runtime", "a", "screen.toggle_all_frames"))
        if self.has_focus:
            labels.append(key_label("enter", "zoom", "app.open_selection"))
        return [
            *labels,
            key_label("f", "snapshot", "app.open('flamegraph')"),
            key_label("s", "save SVG", "app.save"),
        ]

    def _selection_labels(self) -> list[Label]:
        """Return border labels with the selected frame's name and its shares of the profile.

        The list is empty if the footer already shows these details. It is also empty while this
        pane lacks the focus, because the perf top pane then controls the selection and shows the
        shares.
        """
        if self.footer_height or not (self.has_focus and self._shows_selection):
            return []
        state, node = self.state, self.state.selected
        spans = [("  total ", "dim"), (self._share(state.tree.total[node]), "")]
        if not state.options.inverted:
            spans += [("  self ", "dim"), (self._share(state.self_weight(node)), "")]
        free_cells = self.size.width - _LABEL_MARGIN_CELLS - Label(tuple(spans)).width
        labels = [Label(((state.label(node, max(1, free_cells)), "bold"), *spans))]
        call_paths = state.tree.call_count(state.tree.frame[node])
        if call_paths > 1:  # perf top shows the sum over all call paths.
            labels.append(text_label(f"on one of {call_paths:,} paths"))
        return labels
