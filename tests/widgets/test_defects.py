"""A pane with a defect says so in its place, and everything else goes on."""

from __future__ import annotations

from pathlib import Path

import pytest
from textual.strip import Strip

from kvtop.widgets.toolkit.pane import Pane
from tests.factories.run import make_state
from tests.widgets.app import WidgetApp
from tests.widgets.render import widget_text


class Broken(Pane):
    part = "draw"

    def _fail(self, part: str) -> None:
        if part == self.part:
            raise ValueError("[no] such figure")

    def data_revision(self) -> object:
        self._fail("revision")
        return self.part

    def update_data(self) -> None:
        self._fail("data")

    def draw(self, width: int, height: int) -> list[Strip]:
        self._fail("draw")
        return [self.line([("all is well", self.plain)])]


@pytest.mark.parametrize("part", ["revision", "data", "draw"])
async def test_a_defect_stays_in_its_pane(
    part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    pane = Broken(make_state())
    pane.part = part
    async with WidgetApp(pane).run_test(size=(100, 12)) as pilot:
        assert "Internal error in this pane: ValueError: [no] such figure." in widget_text(pane)
        assert "ValueError" in (tmp_path / "kvtop" / "crash.log").read_text()
        pane.part = "none"
        pane.refresh_data()
        await pilot.pause()
        assert "all is well" in widget_text(pane)


async def test_a_pane_without_a_line_is_not_drawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    async with WidgetApp(Broken(make_state())).run_test(size=(100, 2)):
        assert not (tmp_path / "kvtop").exists()
