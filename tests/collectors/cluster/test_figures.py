"""Tests extracting values from status pages, with built-in and user-written store descriptions."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.cluster.catalog import SHIPPED, path_of, runs_one_of
from kvtop.collectors.cluster.description import load_description
from kvtop.collectors.cluster.figures import CONVERTERS, MAX_MEMBERS, Figures, ListedMember, to_role
from kvtop.collectors.cluster.pages import select_figures
from kvtop.config.values import DESCRIBED_STORES
from kvtop.model.events import Role
from kvtop.util.http_client import Response
from tests.collectors.cluster.stores import DESCRIPTION, describe

DESCRIPTIONS = {name: load_description(path_of(name)) for name in SHIPPED}
METRICS = """
etcd_server_is_leader 0
etcd_server_has_leader 1
etcd_server_id{server_id="ff"} 1
etcd_network_active_peers{Local="ff",Remote="a"} 1
etcd_network_active_peers{Local="ff",Remote="b"} 0
grpc_server_handled_total{grpc_code="OK",grpc_method="Put"} 5
grpc_server_handled_total{grpc_code="OK",grpc_method="Txn"} 2
grpc_server_handled_total{grpc_code="ResourceExhausted",grpc_method="Put"} 3
"""


def figures(store: str, **pages: object) -> Figures:
    texts = {
        name: page if isinstance(page, str) else json.dumps(page) for name, page in pages.items()
    }
    responses = {name: Response(200, text.encode()) for name, text in texts.items()}
    return select_figures(DESCRIPTIONS[store], responses)


def test_etcds_metrics_alone_give_its_role_its_peers_and_its_writes() -> None:
    read = figures("etcd", metrics=METRICS)

    assert (read.role, read.has_leader, read.id) == (Role.FOLLOWER, True, "ff")
    assert read.peers == {"a": True, "b": False}
    assert (read.writes, read.refused_writes, read.reads) == (7, 3, 0)


def test_etcds_decimal_ids_become_those_of_its_metrics() -> None:
    members = {"members": [{"ID": "255", "name": "n0", "clientURLs": ["https://a:1"]}]}

    read = figures("etcd", status={"leader": "255"}, members=members)

    assert read.leader == "ff"
    assert read.members == (ListedMember("ff", "n0", "https://a:1"),)


@pytest.mark.parametrize(("leader", "role"), [("255", Role.LEADER), ("10", Role.FOLLOWER)])
def test_a_leader_whose_next_page_names_another_has_stepped_down(leader: str, role: Role) -> None:
    leading = METRICS.replace("is_leader 0", "is_leader 1")

    assert figures("etcd", metrics=leading, status={"leader": leader}).role is role


def test_a_missing_leader_is_no_alarm() -> None:
    errors = ["etcdserver: no leader", "memberID:1 alarm:NOSPACE "]

    assert figures("etcd", status={"errors": errors[:1]}).alarm == ""
    assert "NOSPACE" in figures("etcd", status={"errors": errors}).alarm


def test_the_next_source_is_used_if_the_first_is_missing() -> None:
    extensive = 'grpc_server_handling_seconds_sum{grpc_method="Put"} 1.5'

    assert figures("etcd", metrics=extensive).write_seconds == 1.5


def test_consuls_leader_comes_from_its_raft_configuration() -> None:
    servers = [{"ID": "a", "Node": "n0", "Voter": True}, {"ID": "b", "Node": "n1", "Leader": True}]

    read = figures("consul", raft={"Servers": servers})

    assert read.leader == "b"
    assert read.members == (ListedMember("a", "n0"), ListedMember("b", "n1", is_learner=True))


@pytest.mark.parametrize(
    ("value", "role"),
    [
        ("StateLeader", Role.LEADER),
        ("leading", Role.LEADER),
        ("pre-candidate", Role.CANDIDATE),
        ("learner", Role.FOLLOWER),
        (False, Role.FOLLOWER),
        (1.0, Role.LEADER),
        (7, Role.UNKNOWN),
        ("shutdown", Role.UNKNOWN),
    ],
)
def test_a_role_is_recognized_however_a_store_spells_it(value: object, role: Role) -> None:
    assert to_role(value) is role


@pytest.mark.parametrize(
    "page",
    [
        {"commit": 10**400},
        {"commit": -1},
        {"fdatasync_p99": "NaN"},
        {"fdatasync_buckets": [[10**12, 1]]},
        {"fdatasync_buckets": [[1]]},
        {"failure": ["x"]},
    ],
    ids=str,
)
def test_an_absurd_value_is_left_out(page: dict[str, object]) -> None:
    assert figures("raft", status=page) == figures("raft", status={})


@pytest.mark.parametrize("bucket", [[1e300, 1], [0.5, 1 << 60], [-1, 1], ["x", 1]])
def test_a_forged_histogram_is_left_out(bucket: list[object]) -> None:
    page = {"latencies": [bucket, ["inf", bucket[1]]]}

    assert figures("raft", requests=page).request_histogram == ()


def test_a_list_of_members_is_cut_off() -> None:
    assert len(figures("raft", status={"voters": list(range(1000))}).members) == MAX_MEMBERS


def test_a_name_loses_its_control_characters() -> None:
    assert "\x1b" not in figures("raft", status={"name": "\x1b[2J"}).name


_KEYS = st.sampled_from(
    ("leader", "members", "ID", "errors", "Servers", "Samples", "Name", "voters")
)
_DOCUMENTS = st.recursive(
    st.none() | st.integers() | st.floats() | st.text(),
    lambda children: st.lists(children) | st.dictionaries(_KEYS, children),
)


@pytest.mark.live
@given(st.sampled_from(SHIPPED), _DOCUMENTS)
def test_no_document_raises(store: str, document: object) -> None:
    figures(store, **dict.fromkeys(DESCRIPTIONS[store].pages, document))


def test_the_option_offers_every_shipped_description() -> None:
    assert set(DESCRIBED_STORES) == set(SHIPPED)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("/usr/bin/server --id 1", True),
        ("java -jar lib/store.jar", True),
        ("vim server", False),
    ],
)
def test_only_a_name_with_a_dot_is_looked_for_among_arguments(command: str, expected: bool) -> None:
    assert runs_one_of(["server", "store.jar"], command.split()) is expected


def test_every_figure_is_documented() -> None:
    page = (Path(__file__).parents[3] / "docs/descriptions.md").read_text()

    assert [name for name in CONVERTERS if f"`{name}`" not in page] == []


def test_vaults_milliseconds_become_seconds() -> None:
    leader = {"is_self": False, "raft_committed_index": 7}

    read = figures("vault", leader=leader, metrics="vault_raft_boltdb_storeLogs_sum 2500\n")

    assert (read.role, read.sync_seconds) == (Role.FOLLOWER, 2.5)


def test_the_time_in_vaults_storage_is_not_the_latency_of_its_writes() -> None:
    """A slow audit log delays every write, and is not part of that time."""
    metrics = "vault_raft_storage_put_count 10\nvault_raft_storage_put_sum 20\n"

    read = figures("vault", leader={"is_self": True, "raft_committed_index": 7}, metrics=metrics)

    assert (read.writes, read.write_seconds) == (10, None)


def test_a_vault_without_raft_is_no_member() -> None:
    assert figures("vault", leader={"is_self": False, "leader_address": ""}).role is None


def test_a_unit_converts_the_bounds_of_a_histogram(tmp_path: Path) -> None:
    description = describe(tmp_path, DESCRIPTION + 'sync_histogram = "status: sync in ms"')
    page = Response(200, b'sync_bucket{le="500"} 3\nsync_bucket{le="+Inf"} 4\n')

    assert select_figures(description, {"status": page}).sync_histogram[0] == (0.5, 3)


def test_a_mean_is_converted_from_its_unit(tmp_path: Path) -> None:
    description = describe(tmp_path, DESCRIPTION + 'mean_sync = "status: mean in ms"')

    assert select_figures(description, {"status": Response(200, b'{"mean": 500}')}).mean_sync == 0.5


def test_etcds_status_page_identifies_a_learner() -> None:
    assert figures("etcd", status={"isLearner": True}).is_learner
