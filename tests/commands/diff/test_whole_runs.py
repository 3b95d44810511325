"""Tests that ``kvtop diff`` reports seconds for commands that ran to completion."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from kvtop.cli.main import main
from kvtop.commands.diff.inputs import open_pair
from kvtop.commands.diff.model import Selection
from kvtop.model.events import (
    ON_CPU,
    WALL_CLOCK,
    CommandExit,
    Event,
    KernelState,
    Precision,
    Role,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    Target,
    TargetsChanged,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.model.profile.frames import managed_frame
from kvtop.model.profile.stacks import StackTable
from kvtop.report.schemas import DIFF
from tests.factories.observed import OTHER_THREAD as WORKER
from tests.factories.observed import PID
from tests.factories.recordings import META, STARTED, write
from tests.schemas import parse_valid

pytestmark = pytest.mark.live

PERIOD = 0.01
LINE = 7
JOIN = "join;threading.Thread.join"
TARGET = TargetsChanged(STARTED, (Target("app", PID, Role.OTHER),))


def sampled_states(samples: list[StackSample], joins: int | None = None) -> ThreadObservations:
    """Return what a sampler reads with its stacks. A thread sleeps, unless it runs or joins."""
    running = {(sample.tid, sample.time) for sample in samples if sample.event == ON_CPU}
    intervals = []
    for sample in samples:
        state = KernelState.FUTEX if sample.stack == joins else KernelState.SLEEP
        if (sample.tid, sample.time) in running:
            state = KernelState.RUNNING
        if sample.event == WALL_CLOCK:
            times = sample.time - PERIOD, sample.time, PERIOD
            intervals.append(ThreadInterval(PID, sample.tid, *times, state, Precision.SAMPLED))
    return ThreadObservations(samples[-1].time if samples else STARTED, tuple(intervals))


@dataclass(frozen=True)
class Command:
    """A Python command. Stacks are names joined by ";", and map to seconds.

    ``pkg.f`` is in an installed package, ``std.f`` in the standard library, and others in app.py.
    ``f:12`` is at line 12.
    """

    cpu: Mapping[str, float]
    waits: Mapping[str, float] = field(default_factory=dict)
    worker: Mapping[str, float] = field(default_factory=dict)
    """The CPU time of another thread, during which the main thread is blocked in ``join``."""
    off_cpu: float = 0.0
    """Further seconds, without any sample."""
    exit_status: int = 0
    signal: str = ""
    environment: str = "/venv"
    extension: str = ""
    """The function of a C extension in which perf sees all CPU time."""
    title: str = "python3 app.py"
    traced_cpu: float = 0.0
    """The CPU time according to the kernel, if the samples of ``cpu`` overstate it."""
    event: str = "cpu-clock"

    def write(self, path: Path) -> str:
        table, times = StackTable(), (STARTED + PERIOD * step for step in count(1))
        native = [table.frame_id("_PyEval_EvalFrameDefault", "/bin/python3")]
        if self.extension:
            native.append(table.frame_id(self.extension, "/venv/_fast.abi3.so"))
        interpreter = table.stack_id(native)
        perf, runtime = list[StackSample](), list[StackSample]()

        def add(samples: list[StackSample], time: float, tid: int, event: str, stack: int) -> None:
            samples.append(StackSample(time, PID, tid, "python", event, round(1e9 * PERIOD), stack))

        phases = (self.cpu, PID, True), (self.waits, PID, False), (self.worker, WORKER, True)
        for seconds_by_stack, tid, is_running in phases:
            for names, seconds in seconds_by_stack.items():
                for _ in range(round(seconds / PERIOD)):
                    time, stack = next(times), self._stack(table, names)
                    add(runtime, time, tid, WALL_CLOCK, stack)
                    if is_running:
                        add(runtime, time, tid, ON_CPU, stack)
                        add(perf, time, tid, self.event, interpreter)
                    if tid == WORKER:
                        add(runtime, time, PID, WALL_CLOCK, self._stack(table, JOIN))
        cpu_seconds = sum(self.cpu.values()) + sum(self.worker.values())
        end = STARTED + cpu_seconds + sum(self.waits.values()) + self.off_cpu
        events: list[Event] = [
            TARGET,
            SampleBatch(tuple(perf)),
            RuntimeSampleBatch(tuple(runtime)),
            sampled_states(runtime, joins=self._stack(table, JOIN)),
            *self._traced(end),
            CommandExit(
                end, STARTED, self.exit_status, self.traced_cpu or cpu_seconds, 0.0, 2, self.signal
            ),
        ]
        meta = replace(META, run=replace(META.run, title=self.title))
        return str(write(path, events, table, meta))

    def _traced(self, end: float) -> list[Event]:
        if not self.traced_cpu:
            return []
        delay = end - STARTED - self.traced_cpu
        intervals = tuple(
            ThreadInterval(PID, PID, STARTED, end, seconds, state, Precision.TRACED)
            for state, seconds in (
                (KernelState.RUNNING, self.traced_cpu),
                (KernelState.RUNNABLE, delay),
            )
        )
        return [ThreadObservations(end, intervals)]

    def _stack(self, table: StackTable, names: str) -> int:
        files = {
            "pkg": f"{self.environment}/lib/python3.11/site-packages/pkg/core.py",
            "npm": "/srv/node_modules/tables/index.js",
            "threading": "/usr/lib/python3.11/threading.py",
            "std": "/usr/lib/python3.11/re.py",
            "": "/srv/app.py",
        }
        parts = ((name if "." in name else f".{name}").partition(".") for name in names.split(";"))
        calls = ((files[place], *call.partition(":")) for place, _, call in parts)
        frames = (managed_frame(name, file, int(line or LINE)) for file, name, _, line in calls)
        return table.stack_id([table.intern(frame) for frame in frames])


Diff = Callable[..., tuple[int, str]]


@pytest.fixture
def diff(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Diff:
    """Compare commands, or lists of them. Returns the exit code and the output."""
    numbers = count()

    def record(command: Command) -> str:
        number = next(numbers)  # No two real runs take exactly the same time.
        distinct = dataclasses.replace(command, off_cpu=command.off_cpu + 1e-9 * number)
        return distinct.write(tmp_path / f"{number}.kvtop")

    def files(side: Command | list[Command]) -> str:
        runs = side if isinstance(side, list) else [side]
        return ",".join(map(record, runs))

    def run_diff(
        before: Command | list[Command], after: Command | list[Command], *options: str
    ) -> tuple[int, str]:
        code = main(["diff", files(before), files(after), *options])
        return code, capsys.readouterr().out

    return run_diff


def first_line(result: tuple[int, str]) -> str:
    return result[1].splitlines()[0]


GOOD = Command({"load": 0.4, "check;pkg.validate;pkg.resolve;std.match": 0.2})
SLOW = Command(
    {"load": 0.4, "check;pkg.validate;pkg.resolve;std.match": 1.8}, environment="/other/venv"
)
DRIFTED = Command({stack: 1.3 * seconds for stack, seconds in SLOW.cpu.items()})
"""`SLOW` on a host that is 30% slower."""


def test_added_time_is_followed_into_a_package_but_not_the_standard_library(diff: Diff) -> None:
    assert first_line(diff(GOOD, SLOW)) == (
        "Worse: run time 2.2 s instead of 600 ms; "
        "resolve (pkg/core.py:7) added 1.6 s, via check → validate."
    )


def test_a_package_whose_time_is_spread_over_many_functions_is_compared(diff: Diff) -> None:
    spread = {f"select;pkg.step{number}": 0.2 for number in range(8)}

    _, output = diff(Command({"load": 0.4}), Command({"load": 0.4, **spread}))

    assert "step7" in output


@pytest.mark.parametrize("function", ["pkg.contains", "std.match"])
@pytest.mark.parametrize(("limit", "code"), [("100ms", 1), ("900ms", 0)])
def test_a_condition_may_name_a_function_that_counts_for_its_caller(
    diff: Diff, function: str, limit: str, code: int
) -> None:
    before, after = Command({"load": 3.0}), Command({"load": 3.0, f"select;{function}": 0.6})
    condition = f"total:{function.partition('.')[2]}>{limit}"

    assert diff(before, after, "--fail-on", condition)[0] == code


def test_a_function_of_an_npm_package_is_named_with_its_package(diff: Diff) -> None:
    line = first_line(diff(Command({"load": 0.4}), Command({"load": 0.4, "npm.build": 2.0})))

    assert "build (tables/index.js:7) added 2 s" in line


def test_cores_are_the_cpu_time_over_the_run_time(diff: Diff) -> None:
    _, output = diff(*(Command({"load": 1.0}, off_cpu=seconds) for seconds in (3, 1)), "--full")

    assert re.search(r"^cpu +0.250? cores +0.50* cores", output, re.MULTILINE)


def on_a_busy_host(cpu_seconds: float, *delays: float) -> list[Command]:
    """Return runs that differ a little in their CPU time, and much in their waits for a CPU."""
    return [
        Command({"load": cpu_seconds + 0.02 * index}, off_cpu=delay)
        for index, delay in enumerate(delays)
    ]


@pytest.mark.parametrize(("cpu_seconds", "code"), [(2.2, 1), (0.7, 2)])
def test_noisy_run_times_fail_if_the_cpu_time_alone_is_past_the_limit(
    diff: Diff, cpu_seconds: float, code: int
) -> None:
    before, after = on_a_busy_host(0.5, 0.8, 0.6, 1.9), on_a_busy_host(cpu_seconds, 2.3, 4.2, 4.4)

    assert diff(before, after, "--fail-on", "time>20%")[0] == code


def test_a_faster_run_is_described_in_the_same_way(diff: Diff) -> None:
    assert first_line(diff(SLOW, GOOD)).startswith(
        "Better: run time 600 ms instead of 2.2 s; resolve (pkg/core.py:7) saved 1.6 s"
    )


def test_a_saving_that_is_longer_than_the_run_is_said_to_be_of_all_threads(diff: Diff) -> None:
    on_two_cores = Command({"collate": 4.0}, off_cpu=-2.0)
    line = first_line(diff(on_two_cores, Command({"collate": 0.4})))
    assert "saved 3.6 s in all threads together" in line


def test_a_saving_has_the_line_at_which_the_time_was(diff: Diff) -> None:
    line = first_line(diff(Command({"serve:19": 2.0, "serve:22": 0.3}), Command({"serve:22": 0.3})))
    assert "serve (app.py:19) saved 2 s" in line


def test_a_run_too_fast_for_any_sample_is_compared(diff: Diff) -> None:
    line = first_line(diff(Command({}, off_cpu=0.005), SLOW))

    assert "2.2 s instead of 5 ms; resolve (pkg/core.py:7) added 1.8 s" in line


def test_a_function_that_keeps_its_share_is_named_if_the_run_doubles(diff: Diff) -> None:
    line = first_line(diff(Command({"crunch": 1.0}), Command({"crunch": 2.0})))

    assert line == "Worse: run time 2 s instead of 1 s; crunch (app.py:7) added 1 s."


def test_added_waiting_counts(diff: Diff) -> None:
    line = first_line(diff(GOOD, dataclasses.replace(GOOD, waits={"retry;std.sleep": 1.5})))

    assert line.endswith("2.1 s instead of 600 ms; retry (app.py:7) added 1.5 s of waiting.")


def test_a_thread_that_joins_a_worker_is_not_blamed_for_its_time(diff: Diff) -> None:
    _, output = diff(
        GOOD, dataclasses.replace(GOOD, worker={"compress": 1.5}), "--format", "json", "--full"
    )

    result = json.loads(output)
    added = {row["symbol"]: row["total"]["after_rate"] for row in result["functions"]}
    assert result["culprit"]["symbol"] == "compress"
    assert added.get("join", 0) < 0.1


def test_the_function_of_an_extension_is_named_beside_its_caller(diff: Diff) -> None:
    before, after = (Command({"parse": seconds}, extension="scan") for seconds in (0.5, 2.0))

    assert first_line(diff(before, after)).endswith(
        "parse (app.py:7) added 1.5 s; in native code, scan added 1.5 s."
    )


def test_an_extension_that_did_not_change_is_not_named(diff: Diff) -> None:
    before = Command({"parse": 0.5}, extension="scan")

    assert "scan" not in first_line(diff(before, dataclasses.replace(before, waits={"retry": 1.5})))


def nodejs_waits(path: Path, on_cpu_share: float) -> dict[str, float]:
    """Return the waits, by function, of a command that computes for 2 s and then sleeps for 1 s.

    As in Node.js, wall-clock and on-CPU samples find different stacks of the same recursion.
    """
    table, samples = StackTable(), list[StackSample]()
    match, sleep = (table.intern(managed_frame(name, "/srv/a.js")) for name in ("match", "sleep"))

    def add(step: int, event: str, seconds: float, *frames: int) -> None:
        time, stack = STARTED + PERIOD * (step + 0.5), table.stack_id(frames)
        samples.append(StackSample(time, PID, PID, "node", event, round(1e9 * seconds), stack))

    for step in range(200):
        add(step, WALL_CLOCK, PERIOD, match)
        add(step, ON_CPU, on_cpu_share * PERIOD, *[match] * (1 + step % 2))
    for step in range(200, 300):
        add(step, WALL_CLOCK, PERIOD, sleep)
    native = table.stack_id([table.frame_id("[unknown]", "/tmp/perf-100.map")])
    perf = tuple(
        sample._replace(event="cpu-clock", period=round(1e9 * PERIOD), stack=native)
        for sample in samples
        if sample.event == ON_CPU
    )
    events: list[Event] = [
        SampleBatch(perf),
        RuntimeSampleBatch(tuple(samples)),
        sampled_states(samples),
        CommandExit(STARTED + 3, STARTED, 0, 2.0, 0.0, cpus=2),
    ]
    name = str(write(path / "node.kvtop", [TARGET, *events], table))
    pair = open_pair([name], [name], Selection())
    timing = pair.after[0].timing
    assert timing is not None
    return {
        pair.table.frame(pair.table.frames(stack)[-1]).symbol: microseconds / 1e6
        for stack, microseconds in timing.waits.items()
    }


@pytest.mark.parametrize("on_cpu_share", [1.0, 0.6], ids=["different moments", "lost samples"])
def test_time_on_a_cpu_is_not_counted_again_as_waiting(tmp_path: Path, on_cpu_share: float) -> None:
    waits = nodejs_waits(tmp_path, on_cpu_share)

    assert waits["sleep"] == pytest.approx(1.0, abs=PERIOD)
    assert waits.get("match", 0.0) < PERIOD


def test_a_renamed_function_is_not_blamed(diff: Diff) -> None:
    before = Command({"render;draw": 2.0, "parse": 0.2})
    after = Command({"render;paint": 2.0, "parse": 1.6})

    assert "parse (app.py:7) added 1.4 s" in first_line(diff(before, after))


def test_the_outline_of_the_added_time_follows_the_metrics(diff: Diff) -> None:
    after = Command({**GOOD.cpu, "step;find_locals": 1.2, "step;find_path": 0.4, "log": 0.4})

    assert diff(GOOD, after)[1].splitlines()[6:12] == [
        "  100%  added time",
        "   80%  ├ step (app.py:7)",
        "   60%  │ ├ find_locals (app.py:7)",
        "   20%  │ └ find_path (app.py:7)",
        "   20%  └ log (app.py:7)",
        "",
    ]
    assert "\n\n\n" not in diff(GOOD, after)[1]


def test_callees_that_share_the_added_time_are_rows_below_the_culprit(diff: Diff) -> None:
    after = Command({**GOOD.cpu, "step;locals": 0.7, "step;path": 0.5, "step;scope": 0.4})

    headline, _, *rows = diff(GOOD, after)[1].splitlines()

    assert "step (app.py:7) added 1.6 s" in headline
    assert rows[6:8] == ["   44%    ├ locals (app.py:7)", "   31%    ├ path (app.py:7)"]


@pytest.mark.parametrize("output", ["text", "markdown"])
def test_a_hostile_name_in_the_outline_is_shown_as_text(diff: Diff, output: str) -> None:
    after = Command({**GOOD.cpu, "step": 1.2, "\x1b[2J`*x*": 0.8})

    _, text = diff(GOOD, after, "--format", output)

    assert "40%  └ \\x1b[2J`*x* (app.py:7)" in text and "\x1b" not in text


def test_equal_runs_are_no_change(diff: Diff) -> None:
    assert first_line(diff(SLOW, SLOW)) == "No significant change."


def test_a_slower_host_accuses_no_function(diff: Diff) -> None:
    def long_run(command: Command) -> Command:
        return Command({stack: 10 * seconds for stack, seconds in command.cpu.items()})

    _, output = diff(long_run(SLOW), long_run(DRIFTED), "--format", "json", "--full")

    result = json.loads(output)
    assert "may be noise" in result["headline"]
    assert not any(row["total"]["significant"] for row in result["functions"])


def test_time_without_samples_is_not_given_to_a_function(diff: Diff) -> None:
    line = first_line(diff(SLOW, dataclasses.replace(SLOW, off_cpu=3.0)))

    assert line.startswith("Unclear: run time 5.2 s instead of 2.2 s; time off the CPU added 3 s;")


def test_different_exit_statuses_are_in_the_first_line(diff: Diff) -> None:
    assert first_line(diff(SLOW, dataclasses.replace(GOOD, exit_status=1))).endswith(
        "; exit status 1, was 0."
    )


@pytest.mark.parametrize(
    ("before", "after", "code"),
    [
        (SLOW, dataclasses.replace(GOOD, exit_status=139, signal="SIGSEGV"), 2),
        (GOOD, dataclasses.replace(SLOW, exit_status=1), 1),
        (dataclasses.replace(SLOW, exit_status=1), dataclasses.replace(GOOD, exit_status=1), 0),
        (dataclasses.replace(SLOW, exit_status=1), GOOD, 0),
    ],
    ids=["crashes early", "fails and is slower", "fails as before", "fails no longer"],
)
def test_a_new_failure_does_not_pass_a_condition(
    diff: Diff, before: Command, after: Command, code: int
) -> None:
    assert diff(before, after, "--fail-on", "time>10%")[0] == code


def test_a_run_that_failed_early_is_not_said_to_save_time(diff: Diff) -> None:
    line = first_line(diff(SLOW, dataclasses.replace(GOOD, exit_status=139, signal="SIGSEGV")))

    assert line.startswith("Changed: ") and line.endswith("; exit status 139, was 0.")
    assert "saved" not in line


def test_a_killed_run_does_not_pass_a_condition_on_a_function(diff: Diff) -> None:
    killed = dataclasses.replace(SLOW, exit_status=137, signal="SIGKILL")

    assert diff(SLOW, killed, "--fail-on", "self:resolve>50%")[0] == 2


def test_servers_that_were_both_interrupted_can_pass_a_condition(diff: Diff) -> None:
    interrupted = dataclasses.replace(SLOW, exit_status=130, signal="SIGINT")

    assert diff(interrupted, interrupted, "--fail-on", "self:resolve>50%")[0] == 0


def test_different_commands_are_noted_in_the_order_of_the_runs(diff: Diff) -> None:
    _, output = diff(dataclasses.replace(GOOD, title="sleep 1"), GOOD)

    assert "different commands: 'sleep 1', 'python3 app.py'" in output


def test_an_interrupted_command_has_no_run_time(diff: Diff) -> None:
    _, output = diff(GOOD, dataclasses.replace(SLOW, exit_status=130, signal="SIGINT"))

    assert "instead of" not in output.splitlines()[0]
    assert "run times are not compared" in output


@pytest.mark.parametrize(
    ("condition", "code"),
    [
        ("time>20%", 1),
        ("time>1s", 1),
        ("time>2s", 0),
        ("time<-100ms", 0),
        ("cpu time>500ms", 1),
        ("self:resolve>1s", 1),
        ("total:validate>2s", 0),
        ("self:load>50%", 0),
    ],
)
def test_conditions_limit_the_added_time(diff: Diff, condition: str, code: int) -> None:
    assert diff(GOOD, SLOW, "--fail-on", condition)[0] == code


@pytest.mark.parametrize("condition", ["time>3%", "cpu time>3%", "time>50ms", "self:load>10%"])
def test_one_run_per_side_does_not_pass_a_limit_within_its_noise(
    diff: Diff, condition: str
) -> None:
    code, output = diff(SLOW, SLOW, "--fail-on", condition)

    assert code == 2
    assert re.search(r"noise could hide up to .*; record 3 runs per\s+side", output, re.DOTALL)


@pytest.mark.parametrize("condition", ["time>10%", "cpu time>10%", "time>200ms"])
def test_one_run_per_side_passes_a_limit_above_its_noise(diff: Diff, condition: str) -> None:
    assert diff(SLOW, SLOW, "--fail-on", condition)[0] == 0


def test_a_baseline_that_waited_for_a_cpu_does_not_hide_a_regression(diff: Diff) -> None:
    before = Command({"load": 1.0}, off_cpu=1.0, traced_cpu=1.0)

    assert diff(before, Command({"load": 2.0}), "--fail-on", "time>20%")[0] == 2


@pytest.mark.parametrize(
    "after", [DRIFTED, dataclasses.replace(SLOW, off_cpu=3.0)], ids=["slow", "busy"]
)
def test_what_the_host_could_explain_is_inconclusive(diff: Diff, after: Command) -> None:
    assert diff(SLOW, after, "--fail-on", "time>10%")[0] == 2


@pytest.mark.parametrize(
    ("before", "after", "code", "assessment"),
    [
        (GOOD, SLOW, 1, "worse"),
        (SLOW, GOOD, 0, "better"),
        (SLOW, DRIFTED, 2, "unclear"),
        (on_a_busy_host(0.5, 0.8, 0.6, 1.9), on_a_busy_host(2.2, 2.3, 4.2, 7.4), 1, "worse"),
        (on_a_busy_host(0.5, 0.8, 0.6, 1.9), on_a_busy_host(0.5, 2.3, 4.2, 7.4), 2, "unclear"),
    ],
    ids=["more work", "less work", "slow host", "more work on a busy host", "busy host"],
)
def test_the_row_of_a_metric_agrees_with_its_gate(
    diff: Diff,
    before: Command | list[Command],
    after: Command | list[Command],
    code: int,
    assessment: str,
) -> None:
    exit_code, output = diff(before, after, "--fail-on", "time>20%")

    assert exit_code == code
    assert re.search(rf"^run time .*  {assessment}$", output, re.MULTILINE)


def test_added_waiting_does_not_make_the_cpu_time_worse(diff: Diff) -> None:
    after = Command({"load": 1.02}, waits={"retry;std.sleep": 1.5})

    findings = findings_by_rule(diff(Command({"load": 1.0}), after, "--format", "json"))

    assert findings["metric-regression"]["headline"] == "Worse than before: run time"


def test_repeated_runs_establish_a_small_change(diff: Diff) -> None:
    before, after = (
        [dataclasses.replace(command, off_cpu=jitter) for jitter in (0.0, 0.01, 0.02)]
        for command in (SLOW, DRIFTED)
    )

    assert diff(before, after, "--fail-on", "time>10%")[0] == 1


@pytest.mark.parametrize("output_format", ["markdown", "svg"])
def test_all_formats_have_the_same_headline(diff: Diff, output_format: str) -> None:
    headline = first_line(diff(GOOD, SLOW)).removesuffix(".")

    assert headline in diff(GOOD, SLOW, "--format", output_format)[1].replace("`", "")


def test_the_json_has_the_same_headline(diff: Diff) -> None:
    headline = first_line(diff(GOOD, SLOW)).removesuffix(".")

    assert json.loads(diff(GOOD, SLOW, "--format", "json")[1])["headline"] == headline


def test_the_flamegraph_compares_absolute_time(diff: Diff) -> None:
    assert "200.00 ms → 1800.00 ms" in diff(GOOD, SLOW, "--format", "svg")[1]


def test_compiled_python_is_not_taken_for_unsymbolized_code(tmp_path: Path) -> None:
    table = StackTable()
    compiled = table.frame_id("CPyDef_strings___expand", "/lib/mod.cpython-311-x86_64-linux-gnu.so")
    paths = []
    for frame in table.intern(managed_frame("expand", "/srv/app.py")), compiled:
        stack = table.stack_id([frame])
        times = [STARTED + PERIOD * step for step in range(100)]
        period = round(1e9 * PERIOD)
        samples = (StackSample(time, PID, PID, "app", "cpu-clock", period, stack) for time in times)
        events: list[Event] = [
            SampleBatch(tuple(samples)),
            CommandExit(times[-1], STARTED, 0, 1, 0, cpus=2),
        ]
        paths.append(str(write(tmp_path / f"{frame}.kvtop", events, table)))

    pair = open_pair(paths[:1], paths[1:], Selection())

    assert pair.symbol_mismatch == ""


# Findings in JSON


def findings_by_rule(result: tuple[int, str]) -> dict[str, dict[str, Any]]:
    return {finding["rule"]: finding for finding in parse_valid(DIFF, result[1])["findings"]}


def test_a_regression_is_a_finding_with_its_source_line(diff: Diff) -> None:
    findings = findings_by_rule(diff(GOOD, SLOW, "--format", "json"))

    finding = findings["function-regression"]
    assert list(findings) == ["function-regression", "metric-regression"]
    assert (finding["function"], finding["line"]) == ("resolve", LINE)
    assert finding["file"].startswith(SLOW.environment)
    assert finding["outline"][1]["text"] == "check (app.py:7) → validate → resolve (pkg/core.py:7)"


def test_a_failed_condition_is_the_first_finding(diff: Diff) -> None:
    findings = findings_by_rule(diff(GOOD, SLOW, "--fail-on", "time>20%", "--format", "json"))

    assert next(iter(findings)) == "limit-exceeded"
    assert findings["limit-exceeded"]["function"] == "resolve"


def test_a_change_that_may_be_noise_is_only_an_inconclusive_finding(diff: Diff) -> None:
    findings = findings_by_rule(diff(SLOW, DRIFTED, "--fail-on", "time>10%", "--format", "json"))

    assert list(findings) == ["limit-inconclusive"]
    assert "runs per side" in findings["limit-inconclusive"]["recommendation"]
    assert "runs per side" not in findings["limit-inconclusive"]["text"]


def test_an_improvement_has_no_findings(diff: Diff) -> None:
    assert findings_by_rule(diff(SLOW, GOOD, "--fail-on", "time>20%", "--format", "json")) == {}


def test_a_new_exit_status_is_a_finding(diff: Diff) -> None:
    findings = findings_by_rule(
        diff(GOOD, dataclasses.replace(GOOD, exit_status=3), "--format", "json")
    )

    assert list(findings) == ["exit-status-changed"]


def test_function_times_do_not_exceed_the_cpu_time(diff: Diff) -> None:
    _, output = diff(Command({"load": 1.0}, traced_cpu=0.9), Command({"load": 2.0}, traced_cpu=1.8))

    assert "load (app.py:7) added 900 ms" in output


def test_waiting_adds_nothing_to_the_number_of_samples(diff: Diff) -> None:
    _, output = diff(GOOD, dataclasses.replace(GOOD, waits={"retry;std.sleep": 1.5}))

    assert "(2.1 s, 60 samples)" in output


def test_page_faults_are_not_compared_with_time(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    timed = Command({"parse": 1.0}).write(tmp_path / "timed.kvtop")
    faulting = Command({"parse": 3.0}, event="page-faults").write(tmp_path / "faulting.kvtop")

    assert main(["diff", timed, faulting, "--fail-on", "total:parse>10%"]) == 2
    assert "a profile of CPU time with a profile of page-faults" in capsys.readouterr().err


def test_page_faults_are_not_shown_as_the_time_of_functions(diff: Diff) -> None:
    before, after = (Command({"fill": cpu}, event="page-faults") for cpu in (1.0, 3.0))

    _, text = diff(before, after)

    assert text.startswith("Worse: run time 3 s instead of 1 s") and "fill" not in text
    assert "add --event page-faults" in text


def test_a_gate_does_not_pass_within_the_noise_of_a_start(diff: Diff) -> None:
    before, after = Command({"main": 0.01}, off_cpu=0.03), Command({"main": 0.03})

    assert diff(before, after, "--fail-on", "time>10%")[0] == 2


def test_a_file_may_have_a_comma_in_its_name(tmp_path: Path) -> None:
    paths = [Command({"parse": 1.0}).write(tmp_path / name) for name in ("a.kvtop", "b,1.kvtop")]

    assert main(["diff", *paths]) == 0
