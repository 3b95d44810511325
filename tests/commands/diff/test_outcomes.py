"""Failures, warnings and what was not seen, in a comparison and in its gate."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from corpus.case import RECORDINGS
from kvtop.cli.main import main
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import RouteStats, ServedRequests, StressStats
from tests.factories.compared import SyntheticRun
from tests.factories.recordings import STARTED, write

LAST_SECOND = STARTED + 12


def recorded(path: Path, change=lambda event: event, every: int | None = 1, seed: int = 1) -> str:
    """Record 12 s of a server that has requests in ``every`` second, or else of a store."""
    path.unlink(missing_ok=True)
    SyntheticRun(seed, seconds=12, seconds_between_requests=every).write(path)
    recording = Recording.open(path)
    events = [change(event) for event in recording.events()]
    path.unlink()
    return str(write(path, events, recording.table, recording.meta))


def with_routes(at: float | None = None, **fields):
    def change(event):
        if isinstance(event, ServedRequests) and at in (None, event.time):
            return replace(event, routes=tuple(replace(one, **fields) for one in event.routes))
        return event

    return change


@pytest.fixture
def diff(tmp_path, capsys):
    def run(change, *options: str, every: int | None = 1, old=lambda event: event):
        before = recorded(tmp_path / "old.kvtop", old, every)
        after = recorded(tmp_path / "new.kvtop", change, every, seed=2)
        code = main(["diff", before, after, *options])
        return code, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize("kind", ["errors", "abandoned"])
@pytest.mark.parametrize("every", [1, 4], ids=["busy", "mostly idle"])
def test_rare_failures_that_rise_from_zero_are_in_the_headline(diff, kind, every):
    _, text = diff(with_routes(STARTED + 5, **{kind: 1}), "--format", "json", every=every)

    headline = json.loads(text)["headline"]
    assert "failed/req 0.0" in headline and "failed/req 0.0% instead" not in headline


@pytest.mark.parametrize("name", ["failed/req", "errors/op"])
def test_the_gate_fails_on_a_rise_from_zero(diff, name):
    code, _ = diff(with_routes(STARTED + 5, errors=1), "--fail-on", f"{name}>10%")

    assert code == 1


def test_a_long_run_with_few_requests_is_not_called_too_short(diff):
    code, text = diff(with_routes(), "--fail-on", "failed/req>10%", every=12)

    assert code == 2 and "measured in too few seconds" in text


def test_the_gate_passes_if_all_requests_were_seen_to_succeed(diff):
    code, _ = diff(with_routes(), "--fail-on", "failed/req>10%", "--fail-on", "p99>10%")

    assert code == 0


@pytest.mark.parametrize("name", ["failed/req", "errors/op"])
def test_a_single_failed_write_of_a_store_fails_the_gate(diff, name):
    def fail_once(event):
        is_chosen = isinstance(event, StressStats) and event.time == LAST_SECOND
        return replace(event, errors=1) if is_chosen else event

    code, text = diff(fail_once, "--fail-on", f"{name}>10%", every=None)

    assert code == 1 and "errors/op" in text.splitlines()[0]


def test_a_store_whose_errors_nobody_counts_cannot_pass_a_limit_on_them(diff):
    def watched(event):
        return replace(event, clients=0) if isinstance(event, StressStats) else event

    code, text = diff(watched, "--fail-on", "errors/op>10%", every=None, old=watched)

    assert code == 2 and "not measured" in text


@pytest.mark.parametrize("old_errors", [0, 1])
def test_requests_with_an_unseen_status_cannot_pass_a_limit_on_failures(diff, old_errors):
    old = with_routes(errors=old_errors)

    code, text = diff(with_routes(unseen=50), "--fail-on", "failed/req>10%", old=old)

    assert code == 2 and "not seen" in text


@pytest.mark.parametrize(
    "change",
    [with_routes(lower_bounds=50), with_routes(LAST_SECOND, unanswered_seconds=(5.0,) * 100)],
    ids=["held back", "hanging"],
)
def test_a_latency_that_is_only_a_lower_bound_cannot_pass(diff, change):
    code, text = diff(change, "--fail-on", "p99>100s")

    assert code == 2 and "lower bound" in text


def test_a_route_that_hangs_like_a_long_poll_cannot_pass(diff):
    def hang(event):
        if not isinstance(event, ServedRequests):
            return event
        stuck = RouteStats("GET /slow", (), 0.0, unanswered_seconds=(9.0,), is_long_poll=True)
        return replace(event, routes=(stuck, event.routes[1]))

    code, text = diff(hang, "--fail-on", "p99>10%")

    assert code == 2 and "GET /slow hangs" in text


def test_a_few_requests_in_progress_neither_fail_nor_block_the_gate(diff):
    change = with_routes(LAST_SECOND, unanswered_seconds=(0.6,))

    code, _ = diff(change, "--fail-on", "failed/req>10%", "--fail-on", "p50>10%")

    assert code == 0


def test_a_latency_limit_does_not_pass_because_requests_now_fail(diff):
    code, text = diff(with_routes(errors=90), "--fail-on", "p99>10%")

    assert code == 2 and "may have done less" in text


@pytest.mark.parametrize("option", ["--skip=2", "--everything", "--target=*"])
def test_an_option_does_not_hide_the_warning_of_one_run(capsys, option):
    healthy, throttled = (str(RECORDINGS / f"{name}.kvtop") for name in ("ok-asio", "cpu-quota"))

    main(["diff", healthy, throttled, option])

    assert re.search("only after.*CPU throttled", capsys.readouterr().out)


def test_a_warning_that_only_one_run_has_is_shown(capsys):
    healthy, throttled = (str(RECORDINGS / f"{name}.kvtop") for name in ("ok-asio", "cpu-quota"))

    main(["diff", healthy, throttled])
    assert re.search("only after.*CPU throttled", capsys.readouterr().out)

    main(["diff", throttled, healthy, "--format", "json"])
    document = json.loads(capsys.readouterr().out)
    assert "CPU throttled" in document["only_before"][0]["headline"]
    assert not document["only_after"]
