"""Plays docs/tutorial.md in a real terminal, key by key, and looks for what each step promises.

`test_raft_tutorial` checks the numbers of the four experiments, and `tests.docs` runs the commands.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.collectors.helpers import KVTOP
from tests.e2e.terminal import Terminal
from tests.e2e.test_journey import LEADER, SVG_FILE

pytestmark = [pytest.mark.live, pytest.mark.alone]

Start = Callable[..., Terminal]
BEFORE_RATE = r"Throughput(?: ─+|.*\n.*││) "
"""The rate is in the border of a chart, or in the first row of the smallest one."""
SERVING = rf"{BEFORE_RATE}[1-9][\d,]* ops/s"
STEADY = r"\A.*last ([6-9]|\d\d) s"
"""The header, once there is something to compare the next change with."""


def in_diagnosis(pattern: str) -> str:
    return rf"0 Diagnosis[^╰]*{pattern}"


@pytest.fixture(params=[(80, 24), (120, 40)], ids=["80x24", "120x40"])
def start(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Start]:
    columns, rows = request.param
    with ExitStack() as stack:

        def start(*options: str) -> Terminal:
            terminal = stack.enter_context(Terminal([*KVTOP, *options], columns, rows, tmp_path))
            stack.callback(terminal.wait_exit)
            stack.callback(terminal.keys, "C-c")
            terminal.wait_for(SERVING)
            terminal.wait_for(STEADY)
            return terminal

        yield start


def select_node(terminal: Terminal, name: str) -> None:
    terminal.keys("Home", *["Down"] * int(name.removeprefix("node")))
    terminal.wait_for(rf"{name}:  x ")


def read_the_dashboard(terminal: Terminal) -> None:
    # On a small screen, the latencies share a pane with the throughput.
    terminal.wait_for(r"(?s)0 Diagnosis.*1 Raft.*2 perf top.*6 perf stat")
    terminal.wait_for(r"(?s)4 Throughput.*p99 \d")
    terminal.keys("0")
    terminal.wait_for(
        r"(?s)reaching the leader.*replication to a majority.*apply and reply.*restore"
    )
    terminal.keys("0")
    terminal.wait_for("1 Raft")


def find_a_hotspot(terminal: Terminal) -> None:
    terminal.keys("h")
    terminal.wait_for(
        in_diagnosis(r"[▲●][^▲]*audit_checksum[^╰]+\(audit\.py:\d+\)[\s\S]*enter source.*\n╭ 1")
    )
    terminal.keys("Enter")
    terminal.wait_for(r"╭ audit_checksum[\s\S]*_apply_commands[\s\S]*for byte in")
    terminal.keys("Escape")
    terminal.wait_for("0 Diagnosis")


def save_a_flamegraph(terminal: Terminal, directory: Path) -> None:
    terminal.keys("f")
    terminal.wait_for("snapshot at")
    terminal.keys("/")
    terminal.wait_for("Search")
    terminal.keys("audit", "Enter")
    terminal.wait_for(r"audit_checksum +total.*matched")
    terminal.keys("s")
    assert '"search":"audit"' in (directory / terminal.wait_for(SVG_FILE)[0]).read_text()
    terminal.keys("Escape")
    terminal.wait_for("esc back")
    terminal.keys("Escape")
    terminal.wait_for("0 Diagnosis")
    terminal.keys("h")
    terminal.wait_for(r"since the hotspot ended(?![\s\S]*[▲●].*audit_checksum)")


def kill_the_leader(terminal: Terminal) -> None:
    killed = terminal.wait_for(LEADER)[1]
    terminal.keys("x")
    successor = terminal.wait_for(r"(node\d) elected \(term \d+\) after \d")[1]
    terminal.keys("Tab")
    select_node(terminal, successor)
    terminal.keys("p")
    terminal.wait_for(rf"\A.*NO QUORUM[\s\S]*{BEFORE_RATE}0 ops/s")
    terminal.keys("p")
    terminal.wait_for(SERVING)
    select_node(terminal, killed)
    terminal.keys("x")
    terminal.wait_for(rf"quorum 3/3[\s\S]*{killed} +follower +\d\d? ")
    terminal.keys("n")
    terminal.wait_for(rf"{killed} +cut off")


def tune(terminal: Terminal, key: str) -> None:
    terminal.keys("T")
    terminal.wait_for("(?i)group commit")
    terminal.keys(key)
    terminal.wait_for(r"\A.*since setting")


def test_the_tour(start: Start, tmp_path: Path) -> None:
    terminal = start()
    read_the_dashboard(terminal)
    find_a_hotspot(terminal)
    save_a_flamegraph(terminal, tmp_path)
    kill_the_leader(terminal)


def test_replicating_only_with_the_heartbeat(start: Start) -> None:
    terminal = start("--rate", "100")
    tune(terminal, "3")
    terminal.keys("0")
    terminal.wait_for(in_diagnosis(r"→ .*waiting for the next heartbeat"))


def test_switching_off_group_commit(start: Start) -> None:
    terminal = start("--rate", "0", "--clients", "64")
    tune(terminal, "1")
    terminal.keys("0")
    rates = terminal.wait_for(in_diagnosis(r"; ([\d,]+) → ([\d,]+) ops/s")).groups()
    before, after = (int(rate.replace(",", "")) for rate in rates)
    assert after < before


def test_slowing_down_one_disk_and_then_two(start: Start) -> None:
    terminal = start("--rate", "100")
    terminal.keys("Tab", "Home", "d")
    terminal.wait_for(f"{STEADY}, since the slow disk")
    terminal.keys("Down", "d", "0")
    terminal.wait_for(in_diagnosis(r"→ +([5-9]\d|\d{3}) ms  mean Put"))


def test_lengthening_the_election_timeout(start: Start) -> None:
    terminal = start("--rate", "100")
    terminal.keys("x")
    terminal.wait_for(r"elected \(term \d+\) after \d")
    terminal.keys("x")
    terminal.wait_for("quorum 3/3")
    tune(terminal, "5")
    terminal.keys("x")
    terminal.wait_for(r"elected \(term \d+\) after ([\d.]+ s|9\d\d ms)")
