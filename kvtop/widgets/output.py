"""The output pane: the last lines of a command that has exited."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import override

from textual.strip import Strip

from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.toolkit.pane import Pane


class OutputPane(Pane):
    """A pane with the last output of an exited command.

    It takes the place of the processes pane, because the output may explain why the command exited.
    """

    NAME = "Output"
    DEFAULT_CSS = "OutputPane { padding: 0 1; }"

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self._session = viewer.session

    @property
    def lines(self) -> Sequence[str]:
        """The command's output, unsanitized. It is empty while the command runs."""
        return self._session.output if self._session.ended else ()

    @override
    def data_revision(self) -> object:
        return len(self.lines)

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        texts = [safe_text(line.expandtabs()) for line in list(self.lines)[-height:]]
        wrapped = [part for text in texts for part in textwrap.wrap(text, width) or [""]]
        return [self.line_of((part, "")) for part in wrapped[-height:]]
