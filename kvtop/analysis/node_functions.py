"""Finds the function that takes the most CPU time in any one node of a cluster.

Shares of the whole cluster would hide it: a function that fills one of five nodes has about 20%.
"""

from __future__ import annotations

from typing import NamedTuple

from kvtop.analysis.app_frames import AppFunction, with_application_names
from kvtop.analysis.function_tables import listed_functions
from kvtop.analysis.profiles import profile_of
from kvtop.analysis.source_locations import SourceLocator
from kvtop.model.events import ON_CPU
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import merge_counts
from kvtop.model.state.run_state import RunState

MIN_SAMPLES_OF_NODE = 50
"""They give a share to within about 15 points. A busy machine yields few more in five seconds."""
MIN_RUNTIME_SAMPLES_OF_FUNCTION = 8
"""Where a runtime's sampler names the functions, the shares rest on its far fewer samples. A
function with a fifth of the time gets eight of sixteen in fewer than 1% of the cases."""
_MOSTLY = 0.5


class NodeFunction(NamedTuple):
    """A function, with its shares of one node's CPU time during ``seconds``."""

    node: str
    function: AppFunction
    seconds: float


def hottest_node_function(
    state: RunState, locator: SourceLocator, start: float, end: float
) -> NodeFunction | None:
    """Return the function with the most self time in one node; None if there are few samples."""
    profile = profile_of(state, SampleFilter(start, end))
    threads = profile.counts_by_thread.items()
    candidates = []
    for node in sorted(state.cluster.nodes):
        counts = merge_counts(stacks for origin, stacks in threads if origin.label == node)
        if sum(counts.values()) < MIN_SAMPLES_OF_NODE:
            continue
        functions = with_application_names(listed_functions(profile.table, counts))
        if not functions:
            continue
        if profile.runtime.share > _MOSTLY:
            running = SampleFilter(start, end, labels=frozenset([node]), events=frozenset([ON_CPU]))
            runtime_samples = functions[0].self_share * len(state.runtimes.times(running))
            if runtime_samples < MIN_RUNTIME_SAMPLES_OF_FUNCTION:
                continue
        candidates.append((functions[0], node, counts))
    if not candidates:
        return None
    function, node, counts = max(candidates, key=lambda candidate: candidate[0].samples)
    locator.request(function.frame)
    return NodeFunction(node, locator.locate([function], counts)[0], end - start)
