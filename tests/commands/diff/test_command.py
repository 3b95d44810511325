"""``kvtop diff`` on files with a known difference: its output and exit codes."""

from __future__ import annotations

import json
import re
import xml.etree.ElementTree as ET
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from corpus.case import RECORDINGS
from kvtop.cli.main import main
from kvtop.model.events import ThreadState
from kvtop.report.schemas import DIFF
from tests.factories.compared import SyntheticRun, slower
from tests.schemas import parse_valid

pytestmark = pytest.mark.live

BEFORE = "_start;main;serve;encode 4000\n_start;main;serve;decode 3000\n_start;main;wait 3000\n"
AFTER = (
    "_start;main;serve;encode 4500\n_start;main;batch;encode 500\n"
    "_start;main;serve;decode 3000\n_start;main;wait 3010\n"
)


@pytest.fixture
def folded(tmp_path: Path) -> tuple[str, str]:
    first, second = tmp_path / "a.folded", tmp_path / "b.folded"
    first.write_text(BEFORE)
    second.write_text(AFTER)
    return str(first), str(second)


@pytest.fixture(scope="module")
def recordings(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Record three runs of one build (a), and two whose encode is 50% slower (b)."""
    directory = tmp_path_factory.mktemp("recordings")
    result = {}
    for name, seed in (("a", 1), ("a2", 2), ("a3", 3), ("b", 4), ("b2", 5)):
        made = SyntheticRun(seed)
        if name.startswith("b"):
            made = SyntheticRun(seed, costs=slower(made.costs, "encode", 0.5))
        result[name] = str(made.write(directory / f"{name}.kvtop"))
    return result


def diff_as_json(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, dict[str, Any]]:
    code = main(["diff", *argv, "--format", "json", "--full"])
    return code, parse_valid(DIFF, capsys.readouterr().out)


@pytest.fixture
def idle(tmp_path: Path) -> str:
    return str(SyntheticRun(1, costs={}).write(tmp_path / "idle.kvtop"))


def test_a_baseline_without_samples_is_compared_by_its_metrics(
    idle: str, recordings: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    code, result = diff_as_json(capsys, idle, recordings["a"])

    assert code == 0
    assert re.fullmatch("Worse: cpu/op .* idle.kvtop has no samples", result["headline"])


def test_a_lack_of_samples_is_not_reported_as_no_change(
    idle: str, capsys: pytest.CaptureFixture[str]
) -> None:
    _, result = diff_as_json(capsys, idle, idle)

    assert result["headline"].endswith("cannot compare functions: idle.kvtop has no samples")


def test_a_program_has_the_name_of_the_link_that_started_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    recording = str(RECORDINGS / "redis-server.kvtop")

    _, result = diff_as_json(capsys, recording, recording)

    objects = {function["object"] for function in result["functions"]}
    assert "redis-server" in objects and "redis-check-rdb" not in objects


def test_a_sampling_rate_that_falls_within_the_runs_hides_no_regression(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = SyntheticRun(1, seconds_at_full_rate=12)
    after = replace(before, seed=2, costs=slower(before.costs, "encode", 0.5))
    paths = before.write(tmp_path / "a.kvtop"), after.write(tmp_path / "b.kvtop")

    _, result = diff_as_json(capsys, *map(str, paths))

    changed = [
        function["symbol"] for function in result["functions"] if function["self"]["significant"]
    ]
    assert changed == ["encode"]


def test_functions_without_a_significant_change_are_not_shown(
    capsys: pytest.CaptureFixture[str],
) -> None:
    recording = str(RECORDINGS / "redis-server.kvtop")

    main(["diff", recording, recording])

    text = capsys.readouterr().out
    assert "dictFind" not in text


def test_a_saving_has_its_old_line_although_the_new_run_was_in_another_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before, after = tmp_path / "before.folded", tmp_path / "after.folded"
    before.write_text("dedupe (/srv/old/shop.py:8) 9000\nrender (/srv/old/shop.py:20) 1000\n")
    after.write_text("dedupe (/srv/new/shop.py:6) 100\nrender (/srv/new/shop.py:20) 1000\n")

    _, result = diff_as_json(capsys, str(before), str(after))

    lines = {function["symbol"]: function["line"] for function in result["functions"]}
    assert lines["dedupe"] == 8


def test_folded_files_name_the_function(
    folded: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    code, result = diff_as_json(capsys, *folded, "--fail-on", "self:encode>2pp")
    assert code == 1 and result["status"] == "fail" and result["function_basis"] == "share"
    ((culprit,),) = (c["culprits"] for c in result["conditions"])
    assert culprit["symbol"] == "encode"
    assert culprit["change"] == pytest.approx(5000 / 11010 - 0.4)
    # Not `batch`, which is new and calls it.
    assert result["headline"] == "encode uses 45% of CPU time, was 40%"
    by_name = {f["symbol"]: f for f in result["functions"]}
    assert by_name["encode"]["self"]["significant"]
    assert "main" not in by_name  # Frames that are on every stack are omitted.


@pytest.mark.parametrize(
    ("condition", "code"),
    [
        ("self:encode>2pp", 1),
        ("self:encode>10pp", 0),
        ("self:encode>10%", 1),
        ("total:serve>2pp", 0),
        ("self:decode<-2pp", 1),
        ("self:encode<-2pp", 0),
        ("self:encode|decode>5pp", 0),
    ],
)
def test_the_exit_code_depends_on_the_limit(
    folded: tuple[str, str], condition: str, code: int
) -> None:
    assert main(["diff", *folded, "--fail-on", condition]) == code


def test_a_function_without_self_time_on_either_side_passes(folded: tuple[str, str]) -> None:
    assert main(["diff", *folded, "--fail-on", "self:serve>5%"]) == 0


@pytest.mark.parametrize(
    "argv",
    [
        ["--fail-on", "cpu/op>5%"],
        ["--fail-on", "self:nothing>5%"],
        ["--fail-on", "nonsense"],
        ["--fail-on", "self:encode<-100%"],
        ["--fail-on", "self:(>5%"],
        ["--confidence", "100"],
        ["--by", "operation"],
        ["--skip", "3"],
        ["--target", "node*"],
        ["--rows", "0"],
    ],
)
def test_unusable_options_get_one_line_and_exit_code_2(
    folded: tuple[str, str], argv: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["diff", *folded, *argv]) == 2
    output = capsys.readouterr()
    assert output.out == "" and output.err.startswith("kvtop: ") and output.err.count("\n") == 1


def test_a_handful_of_samples_gives_no_impossible_limit(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "a.folded"
    path.write_text("main;price 1\nmain;read 3\n")

    main(["diff", str(path), str(path)])

    assert capsys.readouterr().out.startswith("Cannot compare functions: too few samples; record")


def test_a_gate_with_too_few_samples_does_not_pass(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = tmp_path / "a.folded", tmp_path / "b.folded"
    first.write_text("main;price 10\nmain;read 40\n")
    second.write_text("main;price 15\nmain;read 35\n")
    assert main(["diff", str(first), str(second)]) == 0
    assert capsys.readouterr().out.startswith(
        "Cannot compare functions: too few samples to detect changes below 35"
    )
    assert main(["diff", str(first), str(second), "--fail-on", "self:price>2pp"]) == 2
    assert "record for longer" in capsys.readouterr().err


def test_unreadable_files_get_a_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "torn.kvtop").write_bytes(b"\x1f\x8b\x08\x00")
    for name in ("none.kvtop", "torn.kvtop", "a,,b"):
        assert main(["diff", str(tmp_path / name), "-"]) == 2
        assert capsys.readouterr().err.count("\n") == 1


def test_a_slower_function_of_a_recording_is_named(
    recordings: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    code, result = diff_as_json(
        capsys, recordings["a"], recordings["b"], "--fail-on", "cpu/op>5%", "--fail-on", "p99>10%"
    )
    assert code == 1
    cpu, p99 = result["conditions"]
    assert (cpu["status"], p99["status"]) == ("fail", "pass")
    assert cpu["change"] == pytest.approx(0.125, abs=0.02)  # 100 of 800 us
    assert [g["symbol"] for g in cpu["culprits"]] == ["encode"]
    assert cpu["culprits"][0]["change"] == pytest.approx(100e-6, rel=0.25)
    metrics = {f["name"]: f for f in result["metrics"]}
    assert metrics["ops/s"]["before"]["value"] == pytest.approx(1000, rel=0.03)
    assert metrics["p99"]["before"]["value"] == pytest.approx(0.01, rel=0.03)
    assert metrics["cpu/op"]["before"]["value"] == pytest.approx(800e-6, rel=0.02)
    assert metrics["cpu"]["before"]["value"] == pytest.approx(0.8, rel=0.05)
    assert metrics["context-switches/op"]["before"]["value"] == pytest.approx(4.0, rel=0.02)
    assert not metrics["ops/s"]["significant"]
    assert metrics["cpu/op"]["low"] < 0.125 < metrics["cpu/op"]["high"]
    self_time = {f["symbol"]: f["self"] for f in result["functions"]}
    assert self_time["encode"]["before_rate"] == pytest.approx(200e-6, rel=0.1)
    # The shares of the others fell, but their cost per operation is unchanged.
    assert not self_time["insert"]["significant"]


def fail_on(*conditions: str) -> list[str]:
    return [part for condition in conditions for part in ("--fail-on", condition)]


def test_noise_between_two_runs_of_the_same_build_never_fails(
    recordings: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    limits = "cpu/op>0%", "ops/s<0%", "p99>0%", "errors/op>0%", "self:encode>0%", "total:serve>0pp"
    code, result = diff_as_json(capsys, recordings["a"], recordings["a2"], *fail_on(*limits))
    assert code != 1 and result["status"] != "fail"


def test_two_runs_of_the_same_build_pass_realistic_limits(recordings: dict[str, str]) -> None:
    limits = "cpu/op>5%", "ops/s<-5%", "p99>10%", "errors/op>0%", "total:serve>3pp"
    assert main(["diff", recordings["a"], recordings["a2"], *fail_on(*limits)]) == 0


def noisy_pair(directory: Path, seconds: int) -> list[str]:
    """Record a 25% drop in throughput under 25% of noise."""
    before = SyntheticRun(1, seconds=seconds, ops=100.0, noise=0.25).write(
        directory / "before.kvtop"
    )
    after = SyntheticRun(2, seconds=seconds, ops=75.0, noise=0.25).write(directory / "after.kvtop")
    return [str(before), str(after)]


def test_a_change_past_the_limit_that_may_be_noise_exits_with_2(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["diff", *noisy_pair(tmp_path, 10), *fail_on("ops/s<-5%")]) == 2
    output = capsys.readouterr()
    assert "INCONCLUSIVE  ops/s<-5%" in output.out
    assert re.search(r"inconclusive: .* record about \d+ s per side instead of 10 s", output.err)


def test_the_recommended_amount_of_data_makes_the_same_change_significant(
    folded: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    def compare_with_samples_times(factor: int) -> tuple[int, dict[str, Any]]:
        Path(folded[0]).write_text(f"main;encode {400 * factor}\nmain;decode {600 * factor}\n")
        Path(folded[1]).write_text(f"main;encode {430 * factor}\nmain;decode {570 * factor}\n")
        return diff_as_json(capsys, *folded, *fail_on("self:encode>2pp"))

    code, result = compare_with_samples_times(1)
    assert code == 2 and result["status"] == "inconclusive"
    factor = int(re.findall(r"\d+", result["conditions"][0]["advice"])[0])
    assert compare_with_samples_times(factor)[0] == 1
    assert compare_with_samples_times(factor // 3)[0] == 2


def test_a_failed_condition_takes_precedence_over_an_inconclusive_one(
    folded: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    Path(folded[0]).write_text("main;encode 4000\nmain;decode 5990\nmain;rare 10\n")
    Path(folded[1]).write_text("main;encode 5000\nmain;decode 4985\nmain;rare 15\n")
    code, result = diff_as_json(capsys, *folded, *fail_on("self:rare>10%", "self:encode>2pp"))
    assert code == 1
    assert "times as many samples" in result["conditions"][0]["advice"]


def test_a_failed_condition_takes_precedence_over_one_that_cannot_be_evaluated(
    folded: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    Path(folded[0]).write_text("main;encode 4000\nmain;decode 6000\n")
    Path(folded[1]).write_text("main;encode 5000\nmain;decode 5000\n")
    assert main(["diff", *folded, *fail_on("p99>10%", "self:encode>2pp")]) == 1
    assert "cannot evaluate 'p99>10%'" in capsys.readouterr().out
    assert main(["diff", *folded, *fail_on("p99>10%", "self:encode>20pp")]) == 2


def test_repeated_runs_are_the_observations(
    recordings: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    same = ",".join(recordings[n] for n in ("a", "a2", "a3"))
    other = ",".join(recordings[n] for n in ("b", "b2"))
    code, result = diff_as_json(capsys, same, other, "--fail-on", "cpu/op>5%")
    assert code == 1 and result["observations"] == "runs"
    assert [f["before"]["observations"] for f in result["metrics"]] == [3] * len(result["metrics"])
    code, result = diff_as_json(capsys, same, recordings["b"], "--fail-on", "cpu/op>5%")
    assert code == 1 and any("one side has one run" in note for note in result["notes"])


def test_targets_limit_counters_and_samples(
    recordings: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    _, whole = diff_as_json(capsys, recordings["a"], recordings["b"])
    _, node = diff_as_json(capsys, recordings["a"], recordings["b"], "--target", "node*")

    def cpu(result: dict[str, Any]) -> float:
        return next(f["before"]["value"] for f in result["metrics"] if f["name"] == "cpu/op")

    assert cpu(node) == pytest.approx(cpu(whole) / 2, rel=0.01)
    assert node["before"][0]["weight"] < 0.6 * whole["before"][0]["weight"]


def test_skip_ignores_the_start(
    recordings: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    _, result = diff_as_json(capsys, recordings["a"], recordings["b"], "--skip", "10")
    assert result["before"][0]["seconds"] == pytest.approx(30, abs=0.5)
    assert main(["diff", recordings["a"], recordings["b"], "--skip", "1000"]) == 2


def test_metrics_of_short_recordings_cannot_be_gated(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = (str(SyntheticRun(s, seconds=5).write(tmp_path / f"{s}.kvtop")) for s in (1, 2))
    assert main(["diff", first, second]) == 0
    assert main(["diff", first, second, "--fail-on", "ops/s<-5%"]) == 2
    assert re.search(
        r"[12]\.kvtop has [45]\.\d s of samples.*record at least 12 s", capsys.readouterr().err
    )
    assert main(["diff", first, second, "--fail-on", "self:encode>50%"]) == 0


def test_a_recording_that_is_barely_too_short_is_not_rounded_up_to_the_minimum(
    capsys: pytest.CaptureFixture[str], recordings: dict[str, str]
) -> None:
    files = recordings["a"], recordings["b"]
    _, result = diff_as_json(capsys, *files, "--skip", "10")
    skip = 10 + result["before"][0]["seconds"] - 7.99

    assert main(["diff", *files, "--skip", str(skip), "--fail-on", "ops/s<-5%"]) == 2

    assert "has 7.9 s of samples after its start-up, and 8 s are needed" in capsys.readouterr().err


def test_the_output_suffix_selects_the_format(
    recordings: dict[str, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for suffix in ("md", "svg", "json", "txt"):
        out = tmp_path / f"out.{suffix}"
        assert main(["diff", recordings["a"], recordings["b"], "-o", str(out)]) == 0
        assert capsys.readouterr().out == ""
    text = (tmp_path / "out.txt").read_text()
    assert "cpu/op" in text and "worse" in text and "encode" in text
    assert max(map(len, text.splitlines())) <= 110
    markdown = (tmp_path / "out.md").read_text()
    assert re.match(r"### Worse: cpu/op \d+ µs instead of \d+ µs; `encode` added", markdown)
    assert "cpu/op" in markdown and "worse" in markdown
    root = ET.fromstring((tmp_path / "out.svg").read_text())
    assert any("more" in (e.get("class") or "") for e in root.iter())
    assert main(["diff", recordings["a"], recordings["b"], "-o", "/nowhere/x.md"]) == 2


def test_hostile_names_do_no_harm(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, second = tmp_path / "a.folded", tmp_path / "b.folded"
    first.write_text("main;f 1000\nmain;a```|<b>\x1b[31m 100\n")
    second.write_text("main;f 1000\nmain;a```|<b>\x1b[31m 900\n")
    assert main(["diff", str(first), str(second), "--format", "markdown"]) == 0
    text = capsys.readouterr().out
    assert "\x1b" not in text
    assert text.startswith("### ````a```|<b>")
    # Nothing but its own fence ends the code, or the cell.
    assert r"| ````a```\|<b>\x1b[31m```` |" in text
    assert main(["diff", str(first), str(second)]) == 0
    assert "\x1b" not in capsys.readouterr().out


PAY = Path(__file__).parents[2] / "fixtures" / "pay"
# In this pair, perf sampled the interpreter, and the Python frames were read separately.
UNMERGED = PAY.with_name("recordings")
REAL_RUNS = {
    "before": UNMERGED / "jsonschema.baseline.kvtop",
    "after": UNMERGED / "jsonschema.kvtop",
    "go-routes": RECORDINGS / "go-inlined.kvtop",
    "go-events": RECORDINGS / "go-memmove.kvtop",
    "awake": PAY / "awake.kvtop",
    "asleep": PAY / "asleep.kvtop",
}
FINDITEM = "RefResolver._finditem (jsonschema/validators.py:767)"


@pytest.mark.parametrize(
    ("before", "after", "headline", "condition", "code"),
    [
        ("before", "after", f"1.7 s instead of 560 ms; {FINDITEM} added 1.2 s", "_finditem>2pp", 1),
        ("after", "before", f"560 ms instead of 1.7 s; {FINDITEM} saved 1.2 s", "_finditem>2pp", 0),
        ("go-routes", "go-events", "main.dropOldest (events.go:17) uses 90%", "dropOldest>2pp", 1),
        ("awake", "asleep", "charge sleeps 33% of the time, was 6%", "price>2pp", 0),
    ],
)
def test_headline_and_gate_agree_on_real_recordings(
    before: str,
    after: str,
    headline: str,
    condition: str,
    code: int,
    capsys: pytest.CaptureFixture[str],
) -> None:
    files = [str(REAL_RUNS[name]) for name in (before, after)]
    assert main(["diff", *files, "--fail-on", f"self:{condition}"]) == code
    output = capsys.readouterr()
    assert headline in output.out.splitlines()[0]
    assert "add --everything" not in output.err


@pytest.mark.parametrize(
    ("before", "after", "condition", "reason"),
    [
        ("before", "after", "PyObject>2pp", "add --everything"),
        ("awake", "asleep", ".*>2pp", "it matches every function"),
        ("awake", "go-routes", "price>2pp", "no function in common"),
    ],
)
def test_a_gate_that_real_recordings_cannot_decide_says_why(
    before: str, after: str, condition: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    files = [str(REAL_RUNS[name]) for name in (before, after)]
    assert main(["diff", *files, "--fail-on", f"self:{condition}"]) == 2
    assert reason in capsys.readouterr().err


@pytest.mark.parametrize(("condition", "code"), [("insert>10pp", 0), ("insert>2pp", 2)])
def test_a_change_that_may_be_chance_does_not_fail_the_gate(
    condition: str, code: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The CPU use rises by 21%. The share of insert rises by 3 points, by chance."""
    before = SyntheticRun(2, seconds=12, ops=100, seconds_between_requests=5)
    costs = {stack: 1.21 * cost for stack, cost in before.costs.items()}
    after = replace(before, seed=1, costs=costs)
    files = [str(run.write(tmp_path / f"{run.seed}.kvtop")) for run in (before, after)]

    assert main(["diff", *files, "--fail-on", f"self:{condition}"]) == code

    assert capsys.readouterr().out.startswith("Unclear: cpu ")


def test_python_and_the_interpreter_are_not_mixed_up(capsys: pytest.CaptureFixture[str]) -> None:
    files = [str(REAL_RUNS[name]) for name in ("before", "after")]
    everything = ["diff", *files, "--everything", "--fail-on"]
    assert main([*everything, "self:_PyEval_EvalFrameDefault>90pp"]) == 0
    capsys.readouterr()
    assert main([*everything, "self:_finditem>2pp"]) == 2
    assert "_finditem runs in an interpreter or VM" in capsys.readouterr().err


# Servers


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Record a server, and then the same with twice the latency and CPU time per request."""
    directory = tmp_path_factory.mktemp("servers")
    before = SyntheticRun(1, seconds=20, seconds_between_requests=1)
    costs = {stack: 2 * cost for stack, cost in before.costs.items()}
    after = replace(before, seed=2, p99=2 * before.p99, costs=costs)
    return [str(run.write(directory / f"{run.seed}.kvtop")) for run in (before, after)]


def test_servers_are_compared_per_request(
    servers: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    _, result = diff_as_json(capsys, *servers)

    changes = {metric["name"]: metric["relative"] for metric in result["metrics"]}
    assert changes["req/s"] == pytest.approx(0, abs=0.05)
    assert changes["p99"] == pytest.approx(1, abs=0.2)
    assert changes["cpu/req"] == pytest.approx(1, abs=0.1)


def test_the_text_for_servers_does_not_mention_operations(
    servers: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    main(["diff", *servers])

    text = capsys.readouterr().out
    assert "CPU µs/req" in text and not re.search(r"\bops?\b", text)


@pytest.mark.parametrize("condition", ["cpu/req>5%", "cpu/op>5%", "p99>10%"])
def test_a_slower_server_fails_the_gate(servers: list[str], condition: str) -> None:
    assert main(["diff", *servers, "--fail-on", condition]) == 1


def test_occasional_requests_are_not_the_unit_of_work(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = SyntheticRun(1, seconds=20, seconds_between_requests=5)
    path = str(run.write(tmp_path / "job.kvtop"))

    _, result = diff_as_json(capsys, path, path)

    assert result["function_basis"] == "second"
    assert any("requests are not compared" in note for note in result["notes"])


def test_a_service_without_requests_is_compared_per_second(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = SyntheticRun(1, seconds=20, costs={"main;poll": 200.0}, seconds_between_requests=5)
    after = replace(before, seed=2, costs={"main;poll": 600.0})
    files = [str(run.write(tmp_path / f"{run.seed}.kvtop")) for run in (before, after)]

    _, result = diff_as_json(capsys, *files)

    assert re.search(r"poll added \d+ ms of CPU per second", result["headline"])
    assert result["culprit"]["change"] == pytest.approx(0.4, rel=0.05)


@pytest.mark.parametrize(("confidence", "is_significant"), [("90", True), ("99", False)])
def test_the_flamegraph_colors_what_the_table_calls_significant(
    confidence: str, is_significant: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (before := tmp_path / "a.folded").write_text("main;parse 500\nmain;load 500\n")
    (after := tmp_path / "b.folded").write_text("main;parse 550\nmain;load 450\n")
    argv = ["diff", str(before), str(after), "--confidence", confidence, "--format"]

    main([*argv, "json", "--full"])
    function = json.loads(capsys.readouterr().out)["functions"][0]
    main([*argv, "svg"])

    assert function["self"]["significant"] is is_significant
    assert ("55.00%, may be noise" not in capsys.readouterr().out) is is_significant


def headline_if_slower(name: str, directory: Path, capsys: pytest.CaptureFixture[str]) -> str:
    """Compare two files of folded stacks, in which ``serve`` calls a frame that gets slower."""
    paths = directory / "a.folded", directory / "b.folded"
    for path, samples in zip(paths, (1000, 3000), strict=True):
        path.write_text(f"main;serve;{name} {samples}\nmain;parse 1000\n")
    return str(diff_as_json(capsys, *map(str, paths))[1]["headline"])


@pytest.mark.parametrize("name", ["[Worker run]", "[Symbol.iterator]", "[compaction]", "[db] scan"])
def test_a_function_in_brackets_is_named(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert headline_if_slower(name, tmp_path, capsys) == f"{name} uses 75% of CPU time, was 50%"


@pytest.mark.parametrize(
    "name", ["[unknown]", "[libz.so.1]", "[python3.14]", "[node]", *(f"[{s}]" for s in ThreadState)]
)
def test_the_time_of_a_placeholder_is_its_callers(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert headline_if_slower(name, tmp_path, capsys) == "serve uses 75% of CPU time, was 50%"
