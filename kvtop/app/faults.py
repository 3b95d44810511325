"""Killing, pausing and restarting the nodes of a cluster that kvtop started, after a question."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvtop.events import NodeState
from kvtop.session.base import FaultError
from kvtop.widgets.dialogs import AskScreen
from kvtop.workload.supervisor.protocol import Kill, Pause, Restart, Resume

if TYPE_CHECKING:
    from kvtop.app.app import KvtopApp


def disturb(app: KvtopApp) -> None:
    """Ask what to do to the node under the cursor."""
    session, node = app.session, app.store.cluster.nodes.get(app.overview.members.chosen or "")
    if refusal := session.why_no_faults or ("" if node else "choose a node first"):
        app.notify(f"{refusal[:1].upper()}{refusal[1:]}.", severity="warning", markup=False)
        return
    assert node is not None
    name, state = node.name, node.state
    answers = {"n": "Nothing"}
    if state is NodeState.PAUSED:
        answers["p"] = "Let it go on"
    elif state is not NodeState.DOWN:
        answers |= {"k": "Kill -9", "p": "Pause"}
    answers["r"] = "Start it" if state is NodeState.DOWN else "Kill and restart"
    if session.nodes_share_launcher:
        answers["r"] = "Kill and restart all nodes"
    faults = {
        "k": Kill(name),
        "p": Resume(name) if state is NodeState.PAUSED else Pause(name),
        "r": Restart(name),
    }

    def answered(answer: str | None) -> None:
        if answer not in faults:
            return
        try:
            session.inject(faults[answer])
        except FaultError as error:
            app.notify(f"{error}.", severity="warning", markup=False)

    node_text = f"{name}, {node.role.value if state is NodeState.UP else state.value}"
    app.push_screen(AskScreen(f"What shall happen to {node_text}?", name, answers), answered)
