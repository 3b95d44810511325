"""What each example of a ``--help`` text, and each command in the guide's tables, must do.

The keys are the commands as the reader sees them. `tests.docs.test_examples` runs them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest

from kvtop.commands.watch.command import INDEX
from tests.environment import KERNEL_SAMPLES, needs, needs_tool

SERVICE = "@SERVICE@"
"""A placeholder for the name of a running program that no other test uses."""
CLICKHOUSE = "@CLICKHOUSE@"
"""A placeholder for the host, port and database of a ClickHouse server with data of the service
"shop"."""


@dataclass(frozen=True)
class Expected:
    """The result of an example, and what the reader is assumed to have done before it."""

    output: str
    """A regex that is searched for in the terminal's output."""
    files: Mapping[str, str] = field(default_factory=dict)
    """A regex for the content of each file that the example writes."""
    exit_codes: Sequence[int] = (0,)
    quit_key: str = ""
    """The key that ends the example. The test presses it once `output` has matched."""
    replace: Mapping[str, str] = field(default_factory=dict)
    """Real values for the example's placeholders, and options that shorten its run."""
    before: str = ""
    """A script that creates the example's input."""
    beside: str = ""
    """A script that runs in another terminal."""
    ready: str = ""
    """A script that returns once `beside` is ready for the example."""
    then: str = ""
    """A script that runs afterwards in the same shell, to show the example's effect."""
    recording: str = "recording"
    """The name of the fixture that supplies the recordings which the example reads."""
    marks: Sequence[pytest.MarkDecorator] = ()


SLOW = pytest.mark.slow
NEEDS_KERNEL = needs(KERNEL_SAMPLES)

_CTRL_C = "\x03"
_COUNTERS = r"(?s)\d m?s  task-clock.*\d  context-switches"
_STRESS_FUNCTION = "fill_random_list|multiply_random_numbers"
_SHOP_SVG = r"(?s)<svg.*build_csv"
_APP_SVG = r"(?s)<svg.*render"
_FOLD = "perf script > perf.unfold; kvtop flame perf.unfold -o perf.folded"
_RAFT_SERVER = "echo $$ > server.pid; exec raft_server --config=test.conf"
_UNTIL_ELECTED = "kvtop kv --deadline 60 --config test.conf put ready 1"
_BRIEFLY = "--processes=2 --values=2 --warmups=0 --loops=16 --quiet"
_BENCHMARKS = "cluster.write.1", "cluster.write.8", "cluster.write.64", "cluster.read.64"
_WATCH = {"kvtop watch": "kvtop watch --output-dir data"}
"""A replacement that keeps the output of ``kvtop watch`` in the sandbox. Root's default directory
is outside it."""
_WATCH_BRIEFLY = "kvtop watch 4211 --output-dir data --duration 4"
_WATCH_UNTIL_INCIDENT = (
    "kvtop watch 4211 --output-dir data --on 'memory>1MB' & "
    f"until grep -qs memory data/{INDEX}; do sleep 0.2; done; kill $!; wait"
)
_SCRAPE = (
    'until python -c "import urllib.request as u; '
    "print(u.urlopen('http://127.0.0.1:7001/metrics').read().decode())\" 2> /dev/null "
    "| grep ^kvtop_; do sleep 1; done"
)
_TIME_OF_WATCH = """"$(date -d "@$(($(stat -c %Y data/*.kvtop | tail -1) - 2))" +%T)\""""


def _shown(output: str, **details: Any) -> Expected:
    """Return the expectation for a full-screen program, which is quit with q."""
    return Expected(output, quit_key="q", **details)


def _measured(*benchmarks: str) -> str:
    return "(?s)" + ".*".join(rf"{name}: Mean \+- std dev: [\d.]+ [mu]s" for name in benchmarks)


def _watched(name: str) -> Expected:
    """Return the expectation for ``kvtop watch``, which is stopped after some seconds."""
    output = r"(?s)Watching shop-.*Recordings are in data.*\d\.kvtop"
    replace = _WATCH | {name: f"{SERVICE} --duration 4"}
    return Expected(output, replace=replace, then="ls data", marks=[SLOW])


_PROGRAM_DASHBOARD = r"(?s)my-server.*task-clock"
_MACHINE_DASHBOARD = _shown(r"(?s)the whole machine.*my-server")

HELP_EXAMPLES = {
    "kvtop": _shown(r"(?s)node\d.*leader.*task-clock"),
    "kvtop --attach TARGET": _shown(_PROGRAM_DASHBOARD, replace={"TARGET": "4211"}),
    "kvtop -- COMMAND": _shown(r"app\(\d+\) exited with code 0", replace={"COMMAND": "./app"}),
    "kvtop -a": _MACHINE_DASHBOARD,
    "kvtop FILE": _shown("render", replace={"FILE": "perf.folded"}, before=_FOLD),
    # record, stat, top and dump
    "kvtop record -F 99 -g ./app": Expected(r"(?s)app took.*recorded .* in .*perf\.kvtop"),
    "kvtop record -p 4211 -- sleep 30": Expected(r"(?s)my-server.*recorded .* in .*perf\.kvtop"),
    "kvtop stat ./app": Expected(_COUNTERS),
    "kvtop stat -r 3 ./app": Expected(r"(?s)\(3 runs\).*task-clock.*\+-"),
    "kvtop stat -e cycles,cache-misses ./app": Expected(
        r"(?s)(?=.*task-clock)(?=.*cycles).*cache-misses"
    ),
    "kvtop stat -p 4211 -- sleep 30": Expected(_COUNTERS),
    "kvtop top": _MACHINE_DASHBOARD,
    "kvtop top -p 4211": _shown(_PROGRAM_DASHBOARD),
    "kvtop dump 4211": Expected(r"(?s)my-server.*<module>"),
    "kvtop dump gunicorn": Expected("<module>", replace={"gunicorn": SERVICE}),
    # watch
    "kvtop watch redis-server --on 'cpu-wait>30%' --on 'memory>2GB'": _watched("redis-server"),
    "kvtop watch nginx --on 'p99>200ms'": _watched("nginx"),
    "kvtop watch nginx --metrics 9464": Expected(
        r"(?m)^kvtop_\w+.* \d",
        replace=_WATCH | {"nginx": SERVICE, "9464": "7001 &"},
        then=f"{_SCRAPE}; kill $!; wait",
        marks=[SLOW],
    ),
    "kvtop watch nginx --push 'clickhouse://db1/kvtop?service=shop&env=prod'": Expected(
        "<module>",
        replace=_WATCH | {"nginx": f"{SERVICE} --duration 4", "db1/kvtop": CLICKHOUSE},
        then=f"kvtop flame 'clickhouse://{CLICKHOUSE}?service=shop&env=prod' --format folded",
        marks=[SLOW],
    ),
    "kvtop watch --list": Expected(
        r"memory",
        replace=_WATCH,
        before=_WATCH_UNTIL_INCIDENT,
        marks=[SLOW],
    ),
    "kvtop DIR --at 03:12": _shown(
        _PROGRAM_DASHBOARD,
        replace={"DIR": "data", "03:12": _TIME_OF_WATCH},
        before=_WATCH_BRIEFLY,
        marks=[SLOW],
    ),
    # flame and report
    "perf script | kvtop flame > out.svg": Expected("", {"out.svg": _APP_SVG}),
    "kvtop flame perf.data -o out.svg -o out.folded": Expected(
        "", {"out.svg": _APP_SVG, "out.folded": r"main;render \d+"}
    ),
    "kvtop flame out.kvtop --start 0:20 --end 0:40 -o out.svg": Expected(
        "", {"out.svg": _SHOP_SVG}
    ),
    "kvtop flame perf.data --only 'malloc|free' -o malloc.speedscope.json": Expected(
        "", {"malloc.speedscope.json": r"(?s)\A(?!.*render)(?=.*speedscope).*malloc"}
    ),
    "kvtop report out.kvtop": Expected(r"out\.html", {"out.html": r"(?s)<html.*build_csv"}),
    "kvtop report out.kvtop -o out.md": Expected("", {"out.md": r"(?s)## Diagnosis.*build\\?_csv"}),
    "kvtop report 'clickhouse://db1/kvtop?service=shop&from=22:00&to=06:00' -o night.html": (
        Expected(
            "", {"night.html": r"(?s)<html.*parse"}, replace={"db1/kvtop": CLICKHOUSE}, marks=[SLOW]
        )
    ),
    # diff. Both sides are nearly the same run, so every gate must pass.
    "kvtop diff before.kvtop after.kvtop": Expected(
        "No significant change", recording="long_recording"
    ),
    "kvtop diff before.kvtop after.kvtop --fail-on 'time>20%' --fail-on 'total:parse>100ms'": (
        Expected(r"(?s)PASS  time>20%.*PASS  total:parse>100ms", recording="command_recording")
    ),
    "kvtop diff before.kvtop after.kvtop --fail-on 'cpu/op>5%' --fail-on 'p99>10%'": Expected(
        r"(?s)PASS  cpu/op>5%.*PASS  p99>10%", recording="steady_recording"
    ),
    "kvtop diff before.data after.data --fail-on 'self:build|render>5pp'": Expected(
        r"PASS  self:build\|render>5pp"
    ),
    "kvtop diff before.kvtop after.kvtop -o diff.html": Expected("", {"diff.html": "<iframe"}),
    "kvtop diff before.kvtop after.kvtop -o diff.svg": Expected("", {"diff.svg": _SHOP_SVG}),
    "kvtop diff before.kvtop after.kvtop --format markdown > comment.md": Expected(
        "",
        {"comment.md": r"\A### No significant change\n\n- \*\*before"},
        recording="long_recording",
    ),
    # doctor and completion
    "kvtop doctor": Expected("Ready"),
    """kvtop doctor --json | jq '.checks[] | select(.state != "ok")'""": Expected(
        r'"state": "degraded"', marks=[needs_tool("jq")]
    ),
    "source <(kvtop completion bash)": Expected("complete .* kvtop", then="complete -p kvtop"),
    # bench
    "kvtop bench --list": Expected("(?s)" + ".*".join(_BENCHMARKS)),
    "kvtop bench 'cluster.write.*' -- --fast -o before.json": Expected(
        _measured(*_BENCHMARKS[:3]),
        {"before.json": r"cluster\.write\.64"},
        replace={"--fast": _BRIEFLY},
        marks=[SLOW],
    ),
    "kvtop bench cluster.write.8 --baseline before.json --fail-on 5": Expected(
        r"(?i)faster|slower|not significant",
        exit_codes=(0, 1, 2),  # Such short runs differ by more than 5%.
        replace={"--fail-on 5": f"--fail-on 5 -- {_BRIEFLY}"},
        before=f"kvtop bench cluster.write.8 -- {_BRIEFLY} -o before.json",
        marks=[SLOW],
    ),
    "kvtop bench cluster.write.8 --profile now": Expected(
        r"(?s)\A(?!.*SIGKILL).*recorded .* in .*now/cluster\.write\.8\.kvtop",
        {"now/cluster.write.8.svg": r"(?s)<svg.*KvServer"},
        replace={"--profile now": f"--profile now -- {_BRIEFLY}"},
        marks=[SLOW, pytest.mark.alone],  # The cluster and kvtop need all CPUs.
    ),
    "kvtop bench cluster -- --help": Expected(r"(?s)usage: kvtop bench.*--rigorous"),
    # kvtop FILE
    "kvtop run.kvtop": _shown(r"(?s)build_csv.*space replays|space replays.*build_csv"),
    "kvtop run.kvtop --start 0": _shown("build_csv"),
    "kvtop /var/lib/kvtop --at 03:12": _shown(
        _PROGRAM_DASHBOARD,
        replace={"/var/lib/kvtop": "$PWD/data", "03:12": _TIME_OF_WATCH},
        before=_WATCH_BRIEFLY,
        marks=[SLOW],
    ),
    "kvtop run.kvtop --start 0:20 --end 0:40": _shown(r"(?s)Flamegraph.*build_csv"),
    "kvtop run.kvtop --once": Expected(r"build_csv \(shop\.py:\d+\)"),
    "kvtop run.kvtop --route 'GET /orders'": Expected(
        r"(?s)GET /books.*calls to postgres.*describe \(books\.py:7\)",
        replace={"/orders": "/books"},
        recording="long_recording",
    ),
    "kvtop run.kvtop --function build_csv": Expected(r"(?s)CALLER.*do_GET.*text \+="),
    "kvtop perf.data": _shown(r"(?s)Flamegraph.*render"),
    "perf script | kvtop -": _shown(r"(?s)Flamegraph.*render"),
}

_ANALYSIS = r"(?s)Diagnosis.*build\\?_csv"
_PERF_WROTE = r"Captured and wrote .* perf\.data \(\d+ samples\)"

GUIDE_EXAMPLES = {
    "simple_stress_test": Expected("4000 operations by 4 workers"),
    "kvtop report run.kvtop -o analysis.md": Expected("", {"analysis.md": _ANALYSIS}),
    "kvtop flame": Expected(
        "", {"perf.svg": _APP_SVG}, replace={"flame": "flame < perf.data > perf.svg"}
    ),
    "examples/raft_core.py": Expected("leader", replace={"examples/": "python examples/"}),
    "examples/rpc_echo.py": Expected("(?i)hello", replace={"examples/": "python examples/"}),
    "examples/scheduling.py": Expected(
        "records became durable", replace={"examples/": "python examples/"}
    ),
    "perf record -F 99 -g ./bin/simple_stress_test": Expected(_PERF_WROTE, marks=[NEEDS_KERNEL]),
    "kvtop --once -F 99 -g --record run.kvtop -- simple_stress_test": Expected(
        rf"(?s)({_STRESS_FUNCTION}).*recorded .* in .*run\.kvtop"
    ),
    "perf script -i perf.data > perf.unfold": Expected("", {"perf.unfold": r"render\+0x"}),
    "kvtop flame perf.unfold -o perf.folded": Expected(
        "", {"perf.folded": r"main;render \d+"}, before="perf script > perf.unfold"
    ),
    "kvtop flame perf.folded -o perf.svg": Expected("", {"perf.svg": _APP_SVG}, before=_FOLD),
    "kvtop flame run.kvtop -o perf.svg": Expected("", {"perf.svg": _SHOP_SVG}),
    "kvtop perf.folded": _shown(r"(?s)Flamegraph.*render", before=_FOLD),
    "./bin/raft_server --config=test.conf": Expected(
        r"perf record .*-p \d+,\d+,\d+", quit_key=_CTRL_C, exit_codes=(130,)
    ),
    "perf record -F 99 -g -p <raft_server_pid> -- sleep 30": Expected(
        "Captured and wrote",
        replace={"<raft_server_pid>": "$(cat server.pid)"},
        beside=_RAFT_SERVER,
        marks=[NEEDS_KERNEL, SLOW],
    ),
    "kvtop --once -F 99 -g -p PID --duration 30 --record run.kvtop": Expected(
        r"(?s)leader.*recorded .* in .*run\.kvtop",
        replace={"PID": "$(cat server.pid)"},
        beside=_RAFT_SERVER,
        marks=[SLOW],
    ),
    # Without a server in its own directory, kv_stress_test would use another test's server.
    "./bin/kv_stress_test --threads=8 --operations=10000": Expected(
        r"(?s)running cluster of \S*/work/test\.conf.*1,600 operations",
        beside=_RAFT_SERVER,
        ready=_UNTIL_ELECTED,
    ),
    "perf record -F 99 -g ./bin/kv_stress_test": Expected(
        _PERF_WROTE,
        replace={"kv_stress_test": "kv_stress_test --operations 200"},
        beside=_RAFT_SERVER,
        ready=_UNTIL_ELECTED,
        marks=[NEEDS_KERNEL, SLOW],
    ),
    "kvtop -F 99 -g -- kv_stress_test": _shown(
        r"(?s)kv_stress_test.*(Clerk|Channel|KvServer)\.",
        beside=_RAFT_SERVER,
        ready=_UNTIL_ELECTED,
        marks=[SLOW],
    ),
    "kvtop -e cache-misses -- simple_stress_test": _shown(
        # Most virtual machines lack the event, as the guide says.
        rf"cache-misses: not supported by this machine|{_STRESS_FUNCTION}",
        exit_codes=(0, 2),
    ),
    "kvtop -p PID": _shown(_PROGRAM_DASHBOARD, replace={"PID": "4211"}),
    "perf stat ./bin/simple_stress_test": Expected(r"(?s)operations.*task-clock"),
    "kvtop stat simple_stress_test": Expected(_COUNTERS),
    "kvtop stat -e cycles,cache-misses,branch-misses simple_stress_test": Expected(
        r"(?s)(?=.*task-clock)(?=.*cycles)(?=.*cache-misses).*branch-misses"
    ),
    "kvtop -F 199 -- simple_stress_test --operations 8000": Expected(
        rf"(?s)199 Hz.*({_STRESS_FUNCTION})",
        quit_key="qq",  # The second key confirms the end of a command that still runs.
        # The quotes keep the sandbox from shortening the run. After an exit, a narrow header has
        # no room for the sampling rate.
        replace={"8000": "'8000'"},
    ),
    "kvtop diff before.kvtop after.kvtop --fail-on 'cpu/op>5%'": Expected(
        "PASS  cpu/op>5%", recording="steady_recording"
    ),
    # CI runs all benchmarks even more briefly, in tests/commands/store/bench/test_command.py.
    "kvtop bench": Expected(
        _measured(*_BENCHMARKS), replace={"bench": f"bench -- {_BRIEFLY}"}, marks=[SLOW]
    ),
    "kvtop watch -p PID": _watched("PID"),
    "kvtop report run.kvtop": Expected(r"run\.html", {"run.html": _ANALYSIS}),
}

_PERFS_OWN_SCREEN = "it is perf's own full-screen program, which kvtop replaces"
_FLAMEGRAPH_SCRIPT = "it needs the FlameGraph scripts, which kvtop replaces"
_INCOMPLETE = "the guide gives only the beginning of this perf command"
NOT_RUN = {
    "make install": "it downloads packages, so a release test in test_perf_guide.py runs it",
    "make test": "it runs these tests",
    "kvtop etcd": "it needs a running etcd",
    "firefox perf.svg": "it needs a desktop; tests/formats opens such files in a browser",
    "stackcollapse-perf.pl perf.unfold > perf.folded": _FLAMEGRAPH_SCRIPT,
    "flamegraph.pl perf.folded > perf.svg": _FLAMEGRAPH_SCRIPT,
    "perf top": _PERFS_OWN_SCREEN,
    "perf top -p <pid>": _PERFS_OWN_SCREEN,
    "perf record -e cache-misses -g ...": _INCOMPLETE,
    "perf stat -e cycles,cache-misses,branch-misses ...": _INCOMPLETE,
    "perf mem": _INCOMPLETE,
    "perf trace": _INCOMPLETE,
    "perf lock": _INCOMPLETE,
}
"""The examples that cannot run here, with the reason."""
