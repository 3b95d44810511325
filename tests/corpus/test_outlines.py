"""Tests that a recording's outline is the same in every output, and under any framework."""

from __future__ import annotations

import asyncio
import json
import re
from html import unescape
from math import inf
from pathlib import Path

import pytest

from corpus.case import RECORDINGS
from kvtop.analysis.outline.model import Portion
from kvtop.analysis.outline.tree import outline_of
from kvtop.analysis.profiles import profile_of
from kvtop.app.replay_app import ReplayApp
from kvtop.cli.report_input import open_input
from kvtop.config.settings import Config
from kvtop.diagnosis.kinds import new_diagnosis_updater
from kvtop.diagnosis.wording.outline import OutlineWriter
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.code_origin import is_dispatcher
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.model import Profile
from kvtop.model.profile.scope import WHOLE_RUN, Scope
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from kvtop.report.markdown import write_markdown
from kvtop.report.once.data import make_report
from kvtop.report.once.json_output import format_json
from kvtop.report.once.text import format_report
from kvtop.session.replay import ReplaySession
from tests.diagnosis.stacks import app, package
from tests.widgets.render import widget_text

pytestmark = pytest.mark.live

ROW = re.compile(r"^│? +([\d.,]+(?:%| [µm]?s))  ([│├└ ]*)(.*?) *│?$", re.MULTILINE)


def rows_in(text: str) -> list[tuple[str, int, str]]:
    """Return the amount, the depth and the text of each row. A long row is wrapped at an arrow."""
    text = re.sub(r"→\n[ │]+", "→ ", text)
    return [(amount, len(branch) // 2, words) for amount, branch, words in ROW.findall(text)]


def first_between(start: str, end: str, text: str) -> str:
    return text.partition(start)[2].partition(end)[0]


def documents_of(path: Path) -> tuple[str, str]:
    report = compose(open_input(str(path)), with_flamegraphs=False)
    return write_markdown(report), write_html(report)


@pytest.mark.parametrize("case", ["n-plus-one", "python-package", "sqlite"])
async def test_every_output_has_the_same_outline(case: str) -> None:
    path = RECORDINGS / f"{case}.kvtop"
    session = ReplaySession(Config(), Recording.open(path), start=inf)
    await session.start()
    report = make_report(session, WHOLE_RUN, await session.final_diagnosis(WHOLE_RUN))
    markdown, html = await asyncio.to_thread(documents_of, path)
    application = ReplayApp(session)
    application.shown.scope = Scope(600)
    async with application.run_test(size=(144, 40)) as pilot:
        await pilot.press("0")
        pane = widget_text(application.shown.dashboard.diagnosis)

    once = rows_in(first_between("\n\n", "\n\n", format_report(report, 120)))
    in_json = json.loads(format_json(report, is_full=False))["findings"][0]["outline"]
    assert len(once) > 2
    assert [(row["depth"], row["text"]) for row in in_json] == [row[1:] for row in once]
    tree = re.sub("<[^>]*>", "", first_between('<pre class="tree">', "</pre>", html))
    for document in (first_between("```text\n", "```", markdown), unescape(tree)):
        # A document also has room for the rest of each row.
        rows = [row for row in rows_in(document) if row in once or row[2] != "other"]
        assert rows == once
    assert rows_in(pane) == once


def rows_below(callers: list[Frame], profile: Profile) -> list[tuple[str, str, str]]:
    """Return the rows of a profile's outline, with some callers above each of its stacks.

    They go below the entry point of a thread or an event loop, whose own callers are not shown.
    """
    table = profile.table
    above = [table.intern(frame) for frame in callers]
    portions = []
    for stack, count in profile.counts.items():
        frames = table.frames(stack)
        starts = (n + 1 for n, frame in enumerate(table.resolved(stack)) if is_dispatcher(frame))
        start = max(starts, default=0)
        portions.append(Portion(count, table.stack_id([*frames[:start], *above, *frames[start:]])))
    rows = OutlineWriter(outline_of(table, portions), lambda function, _: function).rows("CPU")
    return [(row.amount, row.branch, row.text) for row in rows]


@pytest.mark.parametrize(
    "case",
    [
        "python-package",
        "leaderboard",
        "ok-django",
        "demo-hotspot",
    ],
)
@pytest.mark.parametrize("is_own", [False, True], ids=["framework", "application"])
def test_callers_that_only_pass_the_time_on_change_no_row(
    case: str, is_own: bool, request: pytest.FixtureRequest
) -> None:
    if is_own and case == "ok-django":
        reason = "the last caller is blamed for the framework's time outside of the view"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True))
    profile = profile_of(Recording.open(RECORDINGS / f"{case}.kvtop").load_state())
    names = [f"layer_{number}" for number in range(10)]
    layers = [app(name) if is_own else package(name, "onion/layers.py") for name in names]

    rows = rows_below([], profile)

    assert rows and rows_below(layers, profile) == rows


def test_a_report_does_not_ask_for_a_perf_map_if_the_functions_have_names() -> None:
    markdown, _ = documents_of(RECORDINGS / "json-server-rewrite.kvtop")
    assert "stringify" in markdown and "--perf-basic-prof" not in markdown


def test_a_report_knows_that_a_command_has_exited_and_calls_its_growth_no_leak() -> None:
    markdown, _ = documents_of(RECORDINGS / "eslint-cycles.kvtop")
    assert "detectCycle" in markdown and "Memory grows" not in markdown


def test_a_runtimes_own_threads_are_no_process_of_their_own_and_no_part_of_the_run() -> None:
    markdown, _ = documents_of(RECORDINGS / "checkstyle-javadoc.kvtop")
    assert not re.search(r"\*\*java.*: \d+ samples", markdown)
    assert "[JIT compiler]" not in first_between("```text\n", "```", markdown)


def test_a_query_is_told_by_the_function_that_calls_the_database_class() -> None:
    source = open_input(str(RECORDINGS / "wordpress-count.kvtop"))
    assert source.recorded is not None
    diagnosis = new_diagnosis_updater(source.recorded.state, is_final=True).diagnosis(WHOLE_RUN)
    assert "WP_Query::get_posts" in diagnosis.findings[0].text


def test_a_function_with_a_part_of_a_servers_time_has_its_own_line_in_the_table() -> None:
    markdown, _ = documents_of(RECORDINGS / "wordpress-count.kvtop")
    assert re.search(r"mariadbd is on CPU.*\n(.*[├└].*\n)*?\| \d+ ms \| .*[├└] `handler", markdown)


def test_the_sampling_error_is_that_of_the_fewer_samples_that_name_the_functions() -> None:
    markdown, _ = documents_of(RECORDINGS / "checkstyle-javadoc.kvtop")
    rows = re.findall(r"\| ([\d.]+)% \| ±([\d.]+) \|.*`JavadocNodeImpl", markdown)
    # Both are rounded. By the count of perf's samples, the margin would be 0.
    assert rows and all(float(margin) >= float(share) for share, margin in rows)
