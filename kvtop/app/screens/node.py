"""The screen of one cluster member, which lists its unusual metrics."""

from __future__ import annotations

from typing import ClassVar, override

from kvtop.app.screens.base import PaneScreen
from kvtop.widgets.cluster.store_metrics import NodeDifferencesPane
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.keys import Key


class NodeScreen(PaneScreen):
    """Shows one node's unusual metrics. If the node is profiled, Enter shows only its samples."""

    FOOTER_LABELS: ClassVar[dict[str, str]] = {"s": "", "tab": ""}
    DEFAULT_CSS = "NodeScreen > NodeDifferencesPane { height: 1fr; }"
    viewer: RunViewer

    def __init__(self, viewer: RunViewer, node: str) -> None:
        super().__init__(viewer)
        self._node = node
        self.pane = NodeDifferencesPane(viewer, node)

    @override
    def footer_label(self, key: Key) -> str:
        if key.key == "enter":
            return "only this node's samples" if self._node in self.state.targets else ""
        return super().footer_label(key)

    @override
    def open_selection(self) -> None:
        if self._node in self.state.targets:
            self.viewer.set_label(self._node)
            self.dismiss()
