"""Reports show one outcome for each request, and one value for each rate."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.analysis.cluster.node_figures import figures_by_node
from kvtop.analysis.requests.routes import served_traffic
from kvtop.cli.main import main
from kvtop.model.events import NodeState, NodeStatus, Role, StressStats
from kvtop.model.profile.stacks import StackTable
from kvtop.report.tables.routes import total_row
from tests.factories.recordings import META, STARTED, write
from tests.factories.server import HTTP2_PORT, SECONDS, route, server_state
from tests.factories.watched_cluster import Watched

HUNDRED = route("GET /", 100, 0.002)


@pytest.mark.parametrize(
    ("stats", "text", "share"),
    [
        (HUNDRED, "0%", 0),
        (replace(HUNDRED, errors=2, abandoned=3), "5%", 0.05),
        (replace(HUNDRED, errors=2, unseen=50), "≥2%", 0.02),
        (replace(HUNDRED, name="port 443 (TLS)"), "not seen", None),
        (replace(HUNDRED, unanswered_seconds=(0.7,)), "0%", 0),
    ],
)
def test_the_share_of_errors_is_that_of_failed_requests(stats, text, share):
    row = total_row(served_traffic(server_state([stats])))

    assert (row.errors_text, row.failed_share) == (text, share)


def test_a_request_in_progress_is_called_that():
    stats = replace(HUNDRED, unanswered_seconds=(0.7,))

    assert total_row(served_traffic(server_state([stats]))).remark == "1 in progress"


@pytest.mark.parametrize(("open_ended", "text"), [(1, "2 ms"), (2, "≥2 ms")])
def test_a_row_marks_latencies_that_are_lower_bounds(open_ended: int, text: str):
    stats = replace(HUNDRED, open_ended=open_ended * SECONDS)

    row = total_row(served_traffic(server_state([stats])))

    assert row.latency_text(row.p99) == text


def test_the_rate_of_a_partly_measured_port_is_a_lower_bound():
    state = server_state([replace(HUNDRED, name=HTTP2_PORT)], multiplexed=(HTTP2_PORT,))

    assert total_row(served_traffic(state)).rate_text == "≥100"


def test_the_rate_of_a_node_covers_the_whole_report():
    cluster = Watched()
    cluster.nodes["n1"].writes = 130
    cluster.run(11)

    assert figures_by_node(cluster.state)["n1"].request_rate == pytest.approx(90)


def test_a_report_of_a_store_under_rising_load_has_one_rate(tmp_path: Path, capsys):
    events, total = [], 0
    for second in range(21):
        time, operations = STARTED + second, 10 * second
        total += operations
        node = NodeStatus(time, "n0", None, NodeState.UP, Role.LEADER, reads=0, writes=total)
        load = StressStats(
            time, 1.0, operations, 0, 0, operations, 0.001, 0.002, 0.003, 0, total, 0
        )
        events += [node, load] if second else [node]
    meta = replace(META, run=replace(META.run, has_cluster=True, watched=True))
    path = write(tmp_path / "store.kvtop", events, StackTable(), meta)

    assert main([str(path), "--once"]) == 0

    text = capsys.readouterr().out
    assert set(re.findall(r"(\d+) ops/s", text)) == {"105"}
    assert re.search(r"n0 +leader +105\b", text)
    assert "errors not seen" in text
