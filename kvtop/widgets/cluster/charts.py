"""The cluster's variants of the latency chart."""

from __future__ import annotations

from typing import override

from kvtop.analysis.cluster.node_figures import node_figures, test_read_points, test_read_seconds
from kvtop.util.formatting import duration_text
from kvtop.util.latency import SLOW_SECONDS
from kvtop.widgets import tracks
from kvtop.widgets.charts import LatencyChart
from kvtop.widgets.toolkit.plot import Track


class ClusterLatencyChart(LatencyChart):
    """A latency chart that highlights values at which a cluster counts as slow."""

    @override
    def is_bad(self, value: float | None) -> bool:
        return value is not None and value >= SLOW_SECONDS


class ReadLatencyChart(ClusterLatencyChart):
    """The latency of kvtop's own test reads, for a cluster whose client latency is unknown."""

    @override
    def read_tracks(self, start: float) -> list[Track]:
        return [Track("test read", duration_text, test_read_points(self.state, start), "first")]

    @override
    def named_value(self, track: Track) -> tuple[str, float | None]:
        if not tracks.is_live(self.viewer):
            return track.name, tracks.shown_value(track, self.viewer)
        state = self.state
        seen = (name for name, node in state.cluster.nodes.items() if node.has_answered)
        return track.name, test_read_seconds(
            node_figures(state, name, state.newest) for name in seen
        )

    @override
    def empty_text(self) -> str:
        return "No test read has completed"
