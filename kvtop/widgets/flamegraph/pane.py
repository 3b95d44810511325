"""The live flamegraph as a pane of a dashboard."""

from __future__ import annotations

from collections.abc import Sequence

from typing_extensions import override

from kvtop.widgets.flamegraph.live import LiveFlamegraph
from kvtop.widgets.toolkit.border import Label, key_label, text_label
from kvtop.widgets.tracks import is_live


class FlamegraphPane(LiveFlamegraph):
    """The live flamegraph, with the dashboard's keys in its frame."""

    @override
    def status_labels(self) -> Sequence[Label]:
        if not is_live(self._viewer) or self._viewer.paused:
            return []
        if self._viewer.state.has_stale_samples:
            return [text_label("stale", "warn")]
        return [text_label("live", "good")]

    @override
    def footer_labels(self) -> Sequence[Label]:
        labels = [
            key_label("f", "snapshot", "app.open('flamegraph')"),
            key_label("s", "save SVG", "app.save"),
        ]
        if self.has_focus:
            labels.insert(0, key_label("enter", "zoom", "app.open_selection"))
        if self.hides_outer_frames:
            labels.insert(0, text_label("outer frames hidden"))
        return labels
