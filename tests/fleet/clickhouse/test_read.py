"""Reading a fleet from two real shards, with ``flame``, ``report`` and ``diff``."""

from __future__ import annotations

import json
import re
from datetime import datetime
from pathlib import Path
from urllib.parse import quote

import pytest

from kvtop.cli.main import main
from kvtop.fleet.clickhouse import queries
from kvtop.fleet.clickhouse.address import parse_destination
from kvtop.fleet.clickhouse.batch import RowBatch
from kvtop.fleet.clickhouse.client import USER_VARIABLE
from kvtop.fleet.clickhouse.errors import StoreError
from kvtop.fleet.clickhouse.read import MISSING_STACK, RARE_STACKS, open_fleet
from kvtop.formats.model import ReadOptions
from kvtop.formats.read import open_profile
from kvtop.model.events import (
    BLOCKED,
    WALL_CLOCK,
    KernelState,
    Precision,
    RouteStats,
    RuntimeSampleBatch,
    ServedRequests,
    StackSample,
    ThreadInterval,
    ThreadObservations,
    WaitBatch,
)
from kvtop.model.profile.model import Split
from kvtop.model.state.run_state import RunState
from kvtop.util.histogram import Histogram
from tests.factories.run import START, make_state
from tests.fleet.clickhouse.hosts import (
    NS_PER_SECOND,
    PID,
    SECONDS,
    batches_of,
    busy_host,
    client_for,
    leaf_shares,
    push,
    send,
    serve,
    stack_of,
    total_samples,
)
from tests.fleet.clickhouse.servers import Server

pytestmark = pytest.mark.live

DAY = 86_400
MOSTLY_PARSE = ["parse", "parse", "parse", "render"]
MOSTLY_RENDER = ["parse", "render", "render", "render"]
HOSTILE = "x') OR 1=1; DROP TABLE profiles -- \\' \"}{ %s {a} ` é 😀"
MISTAKES = [
    ("host=web9", "no data with host=web9; the values of host include web1, web2"),
    ("env=prd", "the values of env include prod, test"),
    ("form=8h", "form is an unknown label, so use from, to or one of the labels: host, env"),
    ("host=web1&env=test", "host=web1 and env=test together"),
    ("from=3h&to=2h", "its first is from"),
]


def test_hosts_at_99_and_19_hz_merge_by_time(url: str, tmp_path: Path) -> None:
    push(f"{url}&host=web1", busy_host(["parse"], hertz=99))
    push(f"{url}&host=web2", busy_host(["render"], hertz=19))

    assert main(["flame", url, "-o", str(tmp_path / "fleet.pb.gz")]) == 0

    profile = open_profile(str(tmp_path / "fleet.pb.gz"), ReadOptions(event="cpu"))
    assert leaf_shares(profile) == pytest.approx({"parse": 0.5, "render": 0.5})
    assert total_samples(open_fleet(url).profile()) == SECONDS * (99 + 19)


def test_queries_may_not_fall_back_to_a_stale_replica(url: str) -> None:
    name = "fallback_to_stale_replicas_for_distributed_queries"

    rows = client_for(url).select(f"SELECT value FROM system.settings WHERE name = '{name}'")

    assert rows == [{"value": "0"}]


def test_rows_are_spread_over_both_shards(url: str, shards: list[Server], database: str) -> None:
    batches = batches_of(busy_host(["parse"]))
    for number, batch in enumerate(batches):
        batch.id = number

    send(url, batches)

    sql = f"SELECT count() AS found FROM {database}.profiles_local"
    assert [int(shard.client.select(sql)[0]["found"]) for shard in shards] == [len(batches) / 2] * 2


@pytest.mark.parametrize(
    ("selection", "functions"),
    [
        ("host=web1", {"a"}),
        ("host!=web1", {"b", "c"}),
        ("host=web1&host=web3", {"a", "c"}),
        ("env=prod&host!=web1", {"b"}),
        ("env!=prod", {"c"}),
        ("from=2d&to=1d", {"old"}),
    ],
)
def test_labels_and_times_select_the_data(url: str, selection: str, functions: set[str]) -> None:
    batches = [
        *batches_of(busy_host(["a"], 19), f"{url}&host=web1&env=prod"),
        *batches_of(busy_host(["b"], 19), f"{url}&host=web2&env=prod"),
        *batches_of(busy_host(["c"], 19), f"{url}&host=web3"),
        *batches_of(busy_host(["old"], 19, age=1.5 * DAY), f"{url}&host=web1"),
        *batches_of(busy_host(["other"], 19), url.replace("=shop", "=mail")),
    ]
    send(url, batches)

    assert set(leaf_shares(open_fleet(f"{url}&{selection}").profile())) == functions


def test_names_and_labels_are_not_interpreted_as_sql(url: str) -> None:
    encoded = quote(HOSTILE, safe="")
    hostile_url = f"{url.replace('=shop', '=' + encoded)}&host={encoded}&team={encoded}"
    push(url, busy_host(["innocent"]))
    push(hostile_url, serve(busy_host([HOSTILE]), {HOSTILE: 0.01}, per_second=1))

    reader = open_fleet(hostile_url)

    assert leaf_shares(reader.profile()) == {HOSTILE: 1.0}
    assert [route.name for route in reader.details().routes] == [HOSTILE]


def test_waits_are_stored_with_their_time_on_the_timeline(url: str) -> None:
    state, end = busy_host(["parse"]), START + 2
    wait = ThreadInterval(PID, PID, end - 1, end, 1.0, KernelState.SYNC, Precision.TRACED)
    state.apply(ThreadObservations(end, (wait,)))
    stack = stack_of(state, "fsync")
    state.apply(WaitBatch((StackSample(end, PID, PID, "shop", BLOCKED, NS_PER_SECOND, stack),)))
    push(url, state)

    profile = open_fleet(url, ReadOptions(event="off-cpu")).profile()

    assert leaf_shares(profile) == {"fsync": 1.0}
    assert profile.total == pytest.approx(NS_PER_SECOND)


def test_wall_clock_samples_are_stored_as_counts_and_time(url: str) -> None:
    state, period, ends = busy_host(["parse"]), NS_PER_SECOND // 4, (2, 3, 11)
    stack = stack_of(state, "fsync")
    waits = (StackSample(START + end, PID, PID, "shop", WALL_CLOCK, period, stack) for end in ends)
    state.apply(RuntimeSampleBatch(tuple(waits)))
    push(url, state)

    profile = open_fleet(url, ReadOptions(event="wall")).profile()

    assert leaf_shares(profile) == {"fsync": 1.0}
    assert total_samples(profile) == len(ends)
    assert sum(profile.groups(Split.NONE)[""].values()) == len(ends) * period


def test_percentiles_weigh_a_partly_traced_host_by_its_real_requests(url: str) -> None:
    slow, fast = 0.050, 0.001
    push(f"{url}&host=web1", serve(busy_host(["a"]), {"GET /": slow}, 300, traced_share=0.1))
    push(f"{url}&host=web2", serve(busy_host(["a"]), {"GET /": fast}, 100))

    [route] = open_fleet(url).details().routes

    assert route.count == SECONDS * (300 + 100)
    assert route.p50 == pytest.approx(slow, rel=0.02)


def test_once_prints_plain_text(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    send(url, batches_of(serve(busy_host(MOSTLY_PARSE), {"GET /cart": 0.02}, 10), url))

    assert main([url, "--once"]) == 0

    text = capsys.readouterr().out
    assert "parse (shop.py:7) uses 75%" in text and "GET /cart" in text
    assert "##" not in text and "| " not in text


def test_a_report_has_the_diagnosis_endpoints_and_incidents(url: str, tmp_path: Path) -> None:
    batches = batches_of(serve(busy_host(MOSTLY_PARSE), {"GET /cart": 0.02}, 10), url)
    incident = RowBatch.empty(parse_destination(url), "web7", batches[0].time)
    incident.incidents.append({"text": "p99 <b>84 ms</b>"})
    send(url, [*batches, incident])

    assert main(["report", url, "-o", str(tmp_path / "fleet.html")]) == 0

    report = (tmp_path / "fleet.html").read_text()
    assert "parse (shop.py:7) uses 75%" in report
    assert "GET /cart" in report
    assert "web7" in report
    assert "p99 &lt;b&gt;84 ms" in report


def test_a_report_calls_nanoseconds_cpu_time(url: str, tmp_path: Path) -> None:
    push(url, busy_host(MOSTLY_PARSE, hertz=10))

    assert main(["report", url, "-o", str(tmp_path / "fleet.md")]) == 0

    report = (tmp_path / "fleet.md").read_text()
    assert "total ns" not in report
    assert re.search(rf"CPU time\W+{SECONDS * 1000:,} ms", report)


def diff(before: str, after: str, *options: str) -> int:
    return main(["diff", before, after, *options])


@pytest.mark.slow
def test_diff_finds_the_function_in_which_one_host_differs(url: str) -> None:
    push(f"{url}&host=web1", busy_host(MOSTLY_RENDER, hertz=19))
    push(f"{url}&host=web2", busy_host(MOSTLY_PARSE))
    push(f"{url}&host=web3", busy_host(MOSTLY_PARSE))

    assert diff(f"{url}&host!=web1", f"{url}&host=web1", "--fail-on", "self:render>20pp") == 1


def test_diff_finds_no_change_between_sampling_rates_or_fleet_sizes(url: str) -> None:
    push(f"{url}&host=web1", busy_host(MOSTLY_PARSE, hertz=19))
    push(f"{url}&host=web2", busy_host(MOSTLY_PARSE))
    push(f"{url}&host=web3", busy_host(MOSTLY_PARSE))
    limits = ["--fail-on=self:parse>2pp", "--fail-on=cpu>2%", "--fail-on=cpu<-2%"]

    assert diff(f"{url}&host!=web1", f"{url}&host=web1", *limits) == 0


@pytest.mark.parametrize("condition", ["p99>50%", "cpu/req>50%"])
def test_diff_compares_the_requests_of_today_and_yesterday(
    url: str, condition: str, capsys: pytest.CaptureFixture[str]
) -> None:
    push(url, serve(busy_host(MOSTLY_PARSE, age=1.5 * DAY), {"GET /": 0.01}, 200))
    push(url, serve(busy_host(MOSTLY_PARSE), {"GET /": 0.03}, 100))

    code = diff(f"{url}&from=2d&to=1d", f"{url}&from=1d", "--fail-on", condition, "--format=json")

    assert code == 1
    assert json.loads(capsys.readouterr().out)


def test_light_stacks_beyond_the_limit_keep_their_time(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "MAX_STACKS", 1)
    push(url, busy_host(MOSTLY_PARSE))

    profile = open_fleet(url).profile()

    assert leaf_shares(profile) == {"parse": 0.75, RARE_STACKS.symbol: 0.25}
    assert RARE_STACKS.symbol in profile.notes[0]


def test_a_deleted_stack_keeps_its_time(url: str) -> None:
    batches = batches_of(busy_host(["parse"]))
    for batch in batches:
        batch.stacks.clear()
    send(url, batches)

    assert leaf_shares(open_fleet(url).profile()) == {MISSING_STACK.symbol: 1.0}


def test_a_read_only_user_can_read_through_any_server(
    url: str, shards: list[Server], database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = busy_host(["parse"])
    push(url, state)
    monkeypatch.setenv(USER_VARIABLE, "reader")

    profile = open_fleet(f"clickhouse://{shards[1].name}/{database}?service=shop").profile()

    assert total_samples(profile) == len(state.ring)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("=shop", "=shpo", "its services include shop"),
        ("&service=shop", "", "add ?service=NAME"),
        ("/test_", "/absent_", "has no kvtop tables"),
    ],
)
def test_a_query_without_data_is_an_error(
    url: str, old: str, new: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    push(url, busy_host(["parse"], 19))

    assert main(["flame", url.replace(old, new), "--format", "folded"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    ["flame", "report", "diff"],
)
def test_a_missing_shard_is_an_error(
    url: str, shards: list[Server], command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    push(url, busy_host(["parse"]))
    shards[1].kill()

    code = main([command, url, *([url] if command == "diff" else []), "-o", "-"])

    out, err = capsys.readouterr()
    assert (code, out) == (2, "")
    assert err.startswith("kvtop: a shard of ClickHouse at ")
    assert len(err.splitlines()) == 1


def push_two_hosts(url: str) -> None:
    batches = [
        *batches_of(busy_host(["parse"], 19), f"{url}&host=web1&env=prod"),
        *batches_of(busy_host(["parse"], 19), f"{url}&host=web2&env=test"),
    ]
    send(url, batches)


def push_with_twice_the_cpu_on_web3(url: str) -> None:
    batches = batches_of(busy_host(MOSTLY_PARSE, 20), f"{url}&host=web3")
    for batch in batches:
        for row in batch.profiles:
            row["nanoseconds"] = [2 * weight for weight in row["nanoseconds"]]
    for host in "web1", "web2":
        batches += batches_of(busy_host(MOSTLY_PARSE, 20), f"{url}&host={host}")
    send(url, batches)


def test_diff_warns_of_an_exclusion_that_matches_nothing(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    push_two_hosts(url)

    assert diff(f"{url}&host!=web22", f"{url}&host=web2") == 0

    out = " ".join(capsys.readouterr().out.split())
    assert "host!=web22 excludes nothing in this time range; the values of host include web1" in out
    assert "before shop host!=web22 (2 hosts, " in out
    assert "after shop host=web2 (1 host, " in out


@pytest.mark.parametrize(
    ("selection", "warnings"),
    [
        ("host!=web2", []),
        ("host=web1&host=web9", ["host=web9 selects nothing"]),
        ("evn!=test", ["evn!=test excludes nothing"]),
    ],
)
def test_only_values_without_effect_get_a_warning(
    url: str, selection: str, warnings: list[str]
) -> None:
    push_two_hosts(url)

    notes = open_fleet(f"{url}&{selection}").profile().notes

    assert [note.partition(" in this time range")[0] for note in notes] == warnings


def test_a_report_lists_the_busiest_hosts(
    url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(queries, "MAX_HOSTS", 2)
    push_with_twice_the_cpu_on_web3(url)

    assert main(["report", url, "--format=markdown", "-o", "-"]) == 0

    report = capsys.readouterr().out
    rows = re.findall(r"(web\d)`? *\| *([\d.]+)", report)
    assert [(host, round(float(cores))) for host, cores in rows] == [("web3", 2), ("web1", 1)]
    assert "The busiest 2 of 3" in report


@pytest.mark.parametrize(("selection", "advice"), MISTAKES)
def test_each_mistake_gets_its_own_advice(url: str, selection: str, advice: str) -> None:
    push_two_hosts(url)

    with pytest.raises(StoreError, match=advice):
        open_fleet(f"{url}&{selection}")


def test_an_empty_range_is_answered_with_the_times_that_have_data(url: str) -> None:
    batches = batches_of(busy_host(["parse"], 19, age=1.5 * DAY))
    send(url, batches)
    first, last = (datetime.fromtimestamp(batches[n].time).isoformat() for n in (0, -1))

    with pytest.raises(StoreError, match=f"first is from {first} and its last from {last}"):
        open_fleet(url)


def test_asking_python_for_off_cpu_stacks_suggests_the_wall_clock(url: str) -> None:
    state = busy_host(["parse"], 19)
    sample = StackSample(START + 1, PID, PID, "shop", WALL_CLOCK, 1000, stack_of(state, "sleep"))
    state.apply(RuntimeSampleBatch((sample,)))
    push(url, state)

    with pytest.raises(StoreError, match="an interpreter or VM, use --event wall"):
        open_fleet(url, ReadOptions(event="off-cpu"))


def test_a_request_that_spans_batches_counts_once(url: str) -> None:
    state, ended = busy_host(["parse"]), Histogram()
    ended.add(25.0)
    for age in range(1, 25):
        waiting = RouteStats("GET /export", (), 0.0, unanswered_seconds=(age,))
        state.apply(ServedRequests(START + age + 0.5, 1.0, 1.0, (waiting,)))
    answered = RouteStats("GET /export", tuple(ended.buckets.items()), 25.0)
    state.apply(ServedRequests(START + 25.5, 1.0, 1.0, (answered,)))
    push(url, state)

    [route] = open_fleet(url).details().routes

    assert (route.count, route.p50) == (1, pytest.approx(25, rel=0.02))


def test_a_request_that_never_ends_shows_in_the_maximum(url: str) -> None:
    state = busy_host(["parse"])
    waiting = RouteStats("GET /export", (), 0.0, unanswered_seconds=(9.0,))
    state.apply(ServedRequests(START + 10.5, 1.0, 1.0, (waiting,)))
    push(url, state)

    [route] = open_fleet(url).details().routes

    assert (route.count, route.max) == (0, 9.0)


def without_samples(latency: float) -> RunState:
    state = make_state(has_cluster=False)
    state.info = busy_host(["parse"], hertz=1).info
    return serve(state, {"GET /": latency}, per_second=10)


def test_a_service_without_samples_has_a_report_of_its_requests(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    push(url, without_samples(0.01))

    assert main([url, "--once"]) == 0

    assert re.search(r"GET / +600 +10 ", capsys.readouterr().out)


def test_a_service_without_samples_is_not_called_idle(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    push(url, without_samples(0.01))

    assert main(["flame", url, "-o", str(tmp_path / "fleet.svg")]) == 2

    assert "has no samples in this range" in capsys.readouterr().err


def test_the_latencies_of_services_without_samples_are_compared(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    push(f"{url}&host=a", without_samples(0.01))
    push(f"{url}&host=b", without_samples(0.02))

    assert main(["diff", f"{url}&host=a", f"{url}&host=b"]) == 0

    assert "20 ms" in capsys.readouterr().out.splitlines()[0]


def test_the_rate_of_requests_is_the_same_with_any_event(url: str) -> None:
    state, end = serve(busy_host(["parse"]), {"GET /": 0.01}, per_second=10), START + 2
    wait = ThreadInterval(PID, PID, end - 1, end, 1.0, KernelState.SYNC, Precision.TRACED)
    state.apply(ThreadObservations(end, (wait,)))
    push(url, state)

    [route] = open_fleet(url, ReadOptions(event="off-cpu")).details().routes

    assert route.rate == pytest.approx(10)
