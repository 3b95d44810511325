"""The key that copies the selection's file and line."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.app.view_app import ViewApp
from kvtop.diagnosis.model import Diagnosis, Finding, Kind, Severity
from kvtop.formats.read import open_profile
from kvtop.model.profile.frames import Frame, FrameKind
from tests.app.python_program import python_program
from tests.app.run import Run

pytestmark = pytest.mark.live

SIZE = (120, 40)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "slow.py"


@pytest.fixture
async def run(file: Path, pid: int) -> Run:
    run = Run(file.parent, "--attach", "1", state=python_program(file, pid))
    await run.session.collectors.read_sources()
    return run


def diagnose(run: Run, file: str, line: int) -> None:
    function = AppFunction(Frame("build", "slow.py", FrameKind.MANAGED, file), file, line)
    finding = Finding("cpu-hotspot", Kind.CPU, Severity.WARNING, "build is slow", "", "", function)
    run.session.diagnosis = lambda scope: Diagnosis((finding,))  # type: ignore[method-assign]


def notifications(app: object) -> str:
    return " ".join(toast.message for toast in app._notifications)  # type: ignore[attr-defined]


async def test_perf_top_copies_the_most_sampled_line(run: Run, file: Path) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        run.app.shown.dashboard.perf_top.focus()
        await run.text()

        await run.press("c")

        assert run.app.clipboard == f"{file}:10"
        assert f"{file}:10" in notifications(run.app)


async def test_the_source_view_copies_the_line_under_the_cursor(run: Run, file: Path) -> None:
    diagnose(run, str(file), 10)
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()
        await run.press("enter")

        await run.press("up", "c")

        assert run.app.clipboard == f"{file}:9"


async def test_a_path_is_copied_without_its_control_characters(run: Run) -> None:
    diagnose(run, "/srv/[b]a.py\nrm -r x\x1b[201~", 7)
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()

        await run.press("c")

        assert run.app.clipboard.isprintable()
        assert run.app.clipboard.startswith("'/srv/[b]a.py") and run.app.clipboard.endswith(":7'")


@pytest.mark.parametrize(
    ("path", "copied"),
    [("/srv/$(id);a.py", "'/srv/$(id);a.py:7'"), ("/srv/商店.py", "/srv/商店.py:7")],
)
async def test_only_a_path_with_shell_syntax_is_quoted(run: Run, path: str, copied: str) -> None:
    diagnose(run, path, 7)
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()

        await run.press("c")

        assert run.app.clipboard == copied


@pytest.mark.parametrize(
    ("frame", "copied", "message"),
    [
        ("work (/srv/shop.py:3)", "/srv/shop.py", "/srv/shop.py"),
        ("work", "", "work has no source location."),
    ],
)
async def test_the_flamegraph_copies_the_file_of_its_box_or_says_that_there_is_none(
    tmp_path: Path, frame: str, copied: str, message: str
) -> None:
    (tmp_path / "a.folded").write_text(f"{frame} 30\n")
    app = ViewApp(open_profile(str(tmp_path / "a.folded")))
    async with app.run_test(size=SIZE) as pilot:
        await pilot.press("down", "c")

        assert app.clipboard.partition(":")[0] == copied
        assert message in notifications(app)
