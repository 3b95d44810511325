"""A pane that raises an exception shows the error, and the application keeps running."""

from __future__ import annotations

from pathlib import Path

import pytest
from textual.strip import Strip

from kvtop.widgets.toolkit.pane import Pane
from tests.factories.run import make_state
from tests.widgets.app import WidgetApp
from tests.widgets.render import widget_text


class FailingPane(Pane):
    """Raises ValueError in the hook that ``failing_hook`` names."""

    failing_hook = "draw"

    def _fail(self, hook: str) -> None:
        if hook == self.failing_hook:
            raise ValueError("[no] such metric")

    def data_revision(self) -> object:
        self._fail("revision")
        return self.failing_hook

    def update_data(self) -> None:
        self._fail("data")

    def draw(self, width: int, height: int) -> list[Strip]:
        self._fail("draw")
        return [self.line([("all is well", self.plain)])]


@pytest.mark.parametrize("failing_hook", ["revision", "data", "draw"])
async def test_an_error_is_shown_and_logged_until_the_pane_recovers(
    failing_hook: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    pane = FailingPane(make_state())
    pane.failing_hook = failing_hook
    with pytest.raises(ValueError, match="such metric"):  # at the end, so that tests fail
        async with WidgetApp(pane).run_test(size=(100, 12)) as pilot:
            assert "Internal error in this pane: ValueError: [no] such metric." in widget_text(pane)
            assert "ValueError" in (tmp_path / "kvtop" / "crash.log").read_text()
            pane.failing_hook = "none"
            pane.refresh_data()
            await pilot.pause()
            assert "all is well" in widget_text(pane)


async def test_a_pane_without_room_for_content_is_not_drawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    async with WidgetApp(FailingPane(make_state())).run_test(size=(100, 2)):
        assert not (tmp_path / "kvtop").exists()
