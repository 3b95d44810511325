"""What must hold for the printed and the written report of every recording."""

from __future__ import annotations

import re
from math import inf

import pytest
from msgspec.structs import replace

from corpus.case import RECORDINGS, read_cases
from kvtop.analysis.threads.run_queue import run_queue_table
from kvtop.cli.report_input import open_input
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.report.blocks import Table, number_columns
from kvtop.report.compose import compose
from kvtop.report.once.data import make_report, run_outcome
from kvtop.report.once.model import RunReport
from kvtop.report.once.text import format_report
from kvtop.report.tables.trace_tables import merged
from kvtop.session.replay import ReplaySession
from tests.corpus.contradictions import contradictions, misordered_rows

pytestmark = pytest.mark.live

CASES = read_cases()
MAX_LINES_BY_WIDTH = {80: 45, 100: 40}
"""Text is never wider than 100 columns. In 80, the long names of Java wrap many times."""
TABLE_HEADING = re.compile(r"^ *(?:REQ/S|MAX|MEAN|NODE|SERVICE|SELF|WALL TIME|WHEN IT RAN)\b", re.M)
SAMPLES_OF_FUNCTION = re.compile(r"^ *[\d.]+% +[\d.]+% +([\d,]+)  ", re.M)
ROUNDING_SECONDS = 1e-9


async def run_report(name: str) -> RunReport:
    session = ReplaySession(Config(), Recording.open(CASES[name].recording), start=inf)
    await session.start()
    report = make_report(session, WHOLE_RUN, await session.final_diagnosis(WHOLE_RUN))
    seconds = session.player.end - session.player.start
    return replace(report, outcome=run_outcome(session.state, seconds, interrupted=False))


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
async def test_a_printed_report_is_one_screen_with_one_table(name: str) -> None:
    report = await run_report(name)

    for width, max_lines in MAX_LINES_BY_WIDTH.items():
        text = format_report(report, width)
        assert len(text.splitlines()) <= max_lines
        assert len(TABLE_HEADING.findall(text)) <= 1
        assert not {"1", "2"} & set(SAMPLES_OF_FUNCTION.findall(text))
        assert "--full" in text.splitlines()[-1]


@pytest.mark.parametrize(
    ("name", "heading"),
    [
        ("n-plus-one", "REQ/S"),
        ("demo-hotspot", "NODE"),
        ("etcd-one-disk", "NODE"),
        ("machine-python-hog", "SERVICE"),
        ("shell-script", "WHEN IT RAN"),
        ("go-memmove", "SELF"),
        ("ledger", "WALL TIME"),
    ],
)
async def test_the_table_suits_the_target_and_full_adds_others(name: str, heading: str) -> None:
    report = await run_report(name)

    assert TABLE_HEADING.findall(format_report(report)) == [heading]
    assert len(TABLE_HEADING.findall(format_report(report, is_full=True))) > 1


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_report_does_not_contradict_itself(name: str) -> None:
    source = open_input(str(CASES[name].recording))
    report = compose(source, with_flamegraphs=False)

    assert list(contradictions(source, report)) == []
    # A report has only the threads that waited most, but another run could put any of them there.
    assert source.recorded is not None
    queue = run_queue_table(source.recorded.state, source.recorded.start, source.recorded.end)
    for line in merged(queue.rows if queue else (), ("who", "thread"), lambda pid, _: str(pid)):
        assert (line.average or 0.0) <= (line.longest or inf) + ROUNDING_SECONDS, line


@pytest.mark.parametrize(
    ("name", "mean", "maximum", "planted"),
    [
        ("cpu-quota", "Mean", "Max", "9 min"),
        ("n-plus-one", "p50", "Max", "9 min"),
        ("cpu-quota", "Mean CPU", "Peak CPU", "999.0%"),
    ],
)
def test_a_mean_that_is_planted_in_a_report_is_found(
    name: str, mean: str, maximum: str, planted: str
) -> None:
    report = compose(open_input(str(CASES[name].recording)), with_flamegraphs=False)
    columns = number_columns(mean, maximum)
    blocks = (block for section in report.sections for block in section.blocks)
    tables = (block for block in blocks if isinstance(block, Table))
    table = next(table for table in tables if set(columns) <= set(table.columns))
    row = list(table.rows[0])
    row[table.columns.index(columns[0])] = planted

    assert list(misordered_rows(replace(table, rows=[row]))) == [" | ".join(row)]


@pytest.mark.parametrize("name", ["n-plus-one", "demo", "marked.baseline"])
def test_reports_of_a_server_a_cluster_and_a_command_are_consistent(name: str) -> None:
    source = open_input(str(RECORDINGS / f"{name}.kvtop"))

    assert list(contradictions(source, compose(source, with_flamegraphs=False))) == []


def test_the_diagnosis_and_the_endpoints_divide_a_stalled_put_alike() -> None:
    report = compose(open_input(str(CASES["demo-hotspot"].recording)), with_flamegraphs=False)
    [endpoints] = (section for section in report.sections if section.id == "endpoints")
    tables = (block for block in endpoints.blocks if isinstance(block, Table))
    put = next(table for table in tables if table.caption.startswith("Time per request (Put"))

    in_diagnosis = [row.amount for row in report.shown_findings[0].outline if row.depth <= 1]
    # The diagnosis leaves out the 1% that is not attributed.
    phases = (row for row in put.rows if row[2][0].isalpha() and row[2] != "not attributed")
    in_endpoints = [mean for mean, _, _ in phases]
    assert sorted(in_diagnosis) == sorted(in_endpoints)
