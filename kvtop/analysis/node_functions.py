"""Finds the function that takes the most CPU time in any one node of a cluster.

Shares of the whole cluster would hide it: a function that fills one of five nodes has about 20%.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvtop.analysis.app_frames import AppFunction, with_application_names
from kvtop.analysis.function_tables import CpuFunctions

MIN_SAMPLES_OF_FUNCTION = 15
"""A function with 15% of the time gets 15 of 50 samples in fewer than 1% of the cases. One that
fills a node has them within a second."""
MIN_RUNTIME_SAMPLES_OF_FUNCTION = 8
"""Where a runtime's sampler names the functions, the shares rest on its far fewer samples. A
function with a fifth of the time gets eight of sixteen in fewer than 1% of the cases."""
_MOSTLY = 0.5


class NodeFunction(NamedTuple):
    """A function, with its shares of one node's CPU time."""

    node: str
    function: AppFunction


def hottest_node_function(tables: Mapping[str, CpuFunctions]) -> NodeFunction | None:
    """Return the function with the most self time in one node; None if there are few samples."""
    candidates = []
    for node, table in sorted(tables.items()):
        functions, runtime = with_application_names(table.functions), table.profile.runtime
        if not functions or functions[0].samples < MIN_SAMPLES_OF_FUNCTION:
            continue
        runtime_samples = functions[0].self_share * runtime.samples
        if runtime.share <= _MOSTLY or runtime_samples >= MIN_RUNTIME_SAMPLES_OF_FUNCTION:
            candidates.append(NodeFunction(node, functions[0]))
    return max(candidates, key=lambda candidate: candidate.function.samples, default=None)
