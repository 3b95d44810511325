"""Keeps the latencies of a benchmark's operations in pyperf's result.

pyperf stores only the time of each batch of operations. So each of its worker processes adds a
histogram of the single operations to the metadata of its run.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, ClassVar

from kvtop.commands.store.bench.hook import MetadataHook
from kvtop.util.histogram import Histogram

_METADATA_KEY = "kvtop_latencies"


class LatencyHook(MetadataHook):
    """A pyperf hook. pyperf creates one for the warm-up, and another for the measured batches."""

    name = "latencies"
    histogram: ClassVar[Histogram] = Histogram()
    """The latencies since the newest hook was created. A benchmark adds its own to them."""

    def __init__(self) -> None:
        LatencyHook.histogram = Histogram()

    def teardown(self, metadata: dict[str, object]) -> None:
        """Store the latencies in a run's metadata, in place of those of the warm-up."""
        if self.histogram.count:
            metadata[_METADATA_KEY] = json.dumps(self.histogram.to_json(), separators=(",", ":"))


def stored_latencies(metadata_of_runs: Iterable[Mapping[str, Any]]) -> Histogram:
    """Return the latencies of all runs together. The histogram is empty if none were stored."""
    merged = Histogram()
    for metadata in metadata_of_runs:
        if _METADATA_KEY in metadata:
            merged.merge(Histogram.from_json(json.loads(metadata[_METADATA_KEY])))
    return merged
