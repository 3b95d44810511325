"""A pane's cached styles are recomputed when they may have changed."""

from __future__ import annotations

from textual.strip import Strip

from kvtop.widgets.toolkit.pane import LineWidget
from tests.widgets.app import WidgetApp


class CursorLine(LineWidget):
    """Draws one cell in the cursor style, which depends on the focus."""

    DEFAULT_CSS = "CursorLine { border: none; &:focus { border: none; } }"

    def draw(self, width: int, height: int) -> list[Strip]:
        return [self.line([("x", self.style("cursor"))])]


async def test_styles_follow_the_focus() -> None:
    other, pane = CursorLine(), CursorLine()
    async with WidgetApp(other, pane).run_test() as pilot:
        other.focus()
        await pilot.pause()
        unfocused_style, unfocused_line = pane.style("cursor"), pane.render_line(0)

        pane.focus()
        await pilot.pause()
        assert pane.style("cursor") != unfocused_style
        assert pane.render_line(0) != unfocused_line

        other.focus()
        await pilot.pause()
        assert pane.style("cursor") == unfocused_style
        assert pane.render_line(0) == unfocused_line
