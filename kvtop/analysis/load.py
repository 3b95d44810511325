"""The one choice of where the clients' rate and latency come from."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from kvtop.analysis.requests.routes import Route, Traffic, served_traffic
from kvtop.analysis.run_metrics import ClientLoad, client_totals
from kvtop.model.state.run_state import RunState


def load_between(
    state: RunState, start: float, end: float, traffic: Callable[[], Traffic | None]
) -> Route | ClientLoad | None:
    """Return the load in a range; None if nothing has measured it.

    If each request was timed, that is all of the range's ``traffic``. A running cluster has its
    own reports on the load, which include the members that kvtop cannot trace.
    """
    if not state.requests.has_routes or state.info.watched:
        return client_totals(state, start, end)
    measured = traffic()
    return None if measured is None else measured.total


def load_of_run(state: RunState) -> Route | ClientLoad | None:
    """Return `load_between` the start and the end of the run."""
    return load_between(state, -inf, inf, lambda: served_traffic(state))
