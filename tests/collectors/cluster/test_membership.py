"""Finding the members of a running cluster, and following them."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from kvtop.collectors.cluster.collector import ClusterCollector
from kvtop.collectors.cluster.description import Settings
from kvtop.collectors.cluster.local_ports import name_in, option_values
from kvtop.linux.procfs import arguments
from kvtop.model.events import (
    CollectorStatus,
    Event,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    Role,
)
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.cluster.stores import DESCRIPTION, FakeMember, membership_of, newest
from tests.collectors.helpers import collect, of_kind, processes, read_line, send_line, until

LOGS = """
programs = ["sleeper.py"]
name_option = "--id"
[log]
file = 'node{n}.log'
leader = 'leads (?P<term>.)'
"""
SLEEPER = """
import os, sys
print(flush=True)
if sys.stdin.readline():
    os.fork()
    print(flush=True)
sys.stdin.read()
"""


def sleeper(directory: Path, *options: str) -> list[str]:
    (directory / "sleeper.py").write_text(SLEEPER)
    return [sys.executable, str(directory / "sleeper.py"), *options]


def listing(*names: str) -> list[dict[str, str]]:
    return [{"id": name, "name": name} for name in names]


@pytest.mark.parametrize("words", ["--name a", "--name=a", "-name a"])
def test_an_option_is_found_in_each_spelling(words: str) -> None:
    assert option_values(["etcd", "name", *words.split()], "--name") == ["a"]


def test_the_empty_command_line_of_an_exited_process_has_no_options() -> None:
    assert option_values([], "--name") == []


@pytest.mark.parametrize(("value", "name"), [("2", "node2"), ("db-1", "db-1"), ("../x", "")])
def test_a_name_from_a_command_line_is_no_path(value: str, name: str) -> None:
    assert name_in(["server", "--id", value], Settings(name_option="--id")) == name


@pytest.mark.live
async def test_one_process_brings_the_others_of_its_cluster(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with (
        FakeMember(tmp_path, "a") as a,
        FakeMember(tmp_path, "b") as b,
        FakeMember(tmp_path, "c", cluster="another"),
    ):
        await membership.add_processes([a.pid])

        await membership.search()

        assert membership.names_by_pid == {a.pid: "a", b.pid: "b"}


@pytest.mark.live
async def test_a_selected_process_of_another_cluster_is_a_stranger(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with FakeMember(tmp_path, "a") as a, FakeMember(tmp_path, "c", cluster="another") as c:
        await membership.add_processes([a.pid, c.pid])

        assert [non_member.pid for non_member in membership.non_members] == [c.pid]


@pytest.mark.live
async def test_an_endpoint_gets_its_name_and_its_process(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with FakeMember(tmp_path, "a", members=[{"id": "a", "name": "first"}]) as a:
        await membership.add_endpoints([("", "localhost", a.port)])

        await membership.search()

        assert membership.names_by_pid == {a.pid: "first"}


@pytest.mark.live
@pytest.mark.parametrize(("is_endpoint", "name"), [(True, "b"), (False, "local")])
async def test_a_member_without_an_id_is_known_by_the_address_that_it_listens_on(
    tmp_path: Path, is_endpoint: bool, name: str
) -> None:
    membership = membership_of(tmp_path, DESCRIPTION.replace('id = "status: id"', ""))
    with FakeMember(tmp_path, "local") as local:
        urls = {"a": "127.0.0.1:1", "b": f"127.0.0.1:{local.port}", "c": f"127.0.0.2:{local.port}"}
        local.say(members=[{"id": key, "name": key, "url": url} for key, url in urls.items()])
        if is_endpoint:
            await membership.add_endpoints([("", "127.0.0.1", local.port)])
        else:
            await membership.add_processes([local.pid])

        await membership.follow_reports()
        await membership.search()

    assert set(membership.members) == {"a", name, "c"}
    assert membership.names_by_pid == {local.pid: name}


@pytest.mark.live
async def test_a_page_that_the_leader_refuses_brings_its_hint(tmp_path: Path) -> None:
    pages = '[hints]\nmetrics = "enable them"\n[pages]\nmetrics = "/missing"'
    membership = membership_of(tmp_path, DESCRIPTION.replace("[pages]", pages))

    def has_hint(events: list[Event]) -> bool:
        reasons = (status.reason for status in of_kind(events, CollectorStatus))
        return any("For all figures, enable them." in reason for reason in reasons)

    with FakeMember(tmp_path, "a", role="leader") as a:
        await membership.add_processes([a.pid])

        assert has_hint(await collect(ClusterCollector(membership), has_hint))


@pytest.mark.live
async def test_a_listed_member_is_unseen_and_not_down(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with FakeMember(tmp_path, "a", members=listing("a", "b")) as a:
        await membership.add_processes([a.pid])

        events = await collect(ClusterCollector(membership), lambda all: len(newest(all)) == 2)

    assert (newest(events)["b"].state, newest(events)["b"].error) == (NodeState.UNSEEN, "")


@pytest.mark.live
async def test_a_member_that_lists_itself_as_a_learner_is_one(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with FakeMember(tmp_path, "a", members=[{**listing("a")[0], "is_learner": True}]) as a:
        await membership.add_processes([a.pid])

    assert membership.members["a"].is_learner


@pytest.mark.live
async def test_a_member_that_is_no_longer_listed_is_removed(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with FakeMember(tmp_path, "a", members=listing("a", "b")) as a:
        await membership.add_processes([a.pid])
        await membership.follow_reports()
        a.say(members=listing("a"))

        def is_removed(events: list[Event]) -> bool:
            return "b" in newest(events) and newest(events)["b"].state is NodeState.REMOVED

        assert is_removed(await collect(ClusterCollector(membership), is_removed))


@pytest.mark.live
async def test_a_member_that_exits_is_down_until_it_is_restarted(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    collector = ClusterCollector(membership)
    with FakeMember(tmp_path, "a") as first:
        await membership.add_processes([first.pid])
    events = await collect(collector, lambda events: "a" in newest(events))
    assert newest(events)["a"].state is NodeState.DOWN

    with FakeMember(tmp_path, "a") as second:
        events = await collect(
            collector, lambda all: any(s.has_answered for s in newest(all).values())
        )

    assert newest(events)["a"].pid == second.pid
    assert [marker.kind for marker in of_kind(events, Marker)] == [MarkerKind.RESTART]


@pytest.mark.live
async def test_an_endpoint_that_does_not_respond_is_silent(tmp_path: Path) -> None:
    membership, (port,) = membership_of(tmp_path), free_ports(1)
    await membership.add_endpoints([("", "127.0.0.1", port)])

    events = await collect(ClusterCollector(membership), lambda events: bool(newest(events)))

    status = newest(events)[f"127.0.0.1:{port}"]
    assert status.state is NodeState.SILENT and status.error.endswith("Connection refused")


@pytest.mark.live
async def test_running_nodes_get_their_roles_from_old_and_new_log_lines(tmp_path: Path) -> None:
    (tmp_path / "node1.log").write_text("old\nleads 2\nan incomplete li")
    (tmp_path / "node2.log").write_text("leads 1\n")
    membership = membership_of(tmp_path, LOGS)
    collector = ClusterCollector(membership)

    async def wait_for_roles(*roles: Role) -> None:
        await collect(collector, lambda all: roles == tuple(s.role for s in newest(all).values()))

    with processes(sleeper(tmp_path, "--id", "2"), sleeper(tmp_path, "--id", "1")) as (two, one):
        await until(lambda: arguments(one.pid) and arguments(two.pid))
        await membership.add_processes([one.pid, two.pid])
        assert membership.names_by_pid == {one.pid: "node1", two.pid: "node2"}
        await wait_for_roles(Role.LEADER, Role.FOLLOWER)

        with (tmp_path / "node2.log").open("a") as log:
            log.write("leads 3\n")
        await wait_for_roles(Role.FOLLOWER, Role.LEADER)


@pytest.mark.live
async def test_nodes_without_names_are_numbered_by_start_order(tmp_path: Path) -> None:
    membership = membership_of(tmp_path, LOGS)
    with processes(sleeper(tmp_path), sleeper(tmp_path)) as (first, second):
        read_line(first), read_line(second)

        await membership.add_processes([second.pid, first.pid])

        assert membership.names_by_pid == {first.pid: "node0", second.pid: "node1"}


@pytest.mark.live
async def test_a_forked_child_is_not_mistaken_for_a_node(tmp_path: Path) -> None:
    membership = membership_of(tmp_path, LOGS)
    with processes(sleeper(tmp_path)) as (process,):
        read_line(process)
        await membership.add_processes([process.pid])
        send_line(process, b"")
        assert read_line(process) and read_line(process)  # from the parent and the child

        await membership.search()

        assert membership.names_by_pid == {process.pid: "node0"}


@pytest.mark.live
async def test_a_cluster_of_one_does_not_join_a_member_that_says_nothing(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    non_member = FakeMember(tmp_path, "stranger", members=listing("stranger"))
    with FakeMember(tmp_path, "paused") as paused, non_member:
        paused.process.send_signal(signal.SIGSTOP)
        await membership.add_processes([paused.pid])
        await membership.search()

        assert list(membership.members) == ["paused"]


@pytest.mark.live
async def test_a_silent_leader_is_not_shown_beside_its_successor(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with FakeMember(tmp_path, "a", role="leader") as old, FakeMember(tmp_path, "b") as new:
        await membership.add_processes([old.pid, new.pid])
        collector = ClusterCollector(membership)
        old.process.send_signal(signal.SIGSTOP)

        def elect_later(events: list[Event]) -> bool:
            of_new = [status for status in of_kind(events, NodeStatus) if status.name == "b"]
            if len(of_new) == 2:
                new.say(role="leader")
            return any(status.role is Role.LEADER for status in of_new)

        events = await collect(collector, elect_later)
        old.process.kill()

    *_, of_old, of_new = of_kind(events, NodeStatus)
    assert (of_old.name, of_old.state, of_new.name) == ("a", NodeState.SILENT, "b")


@pytest.mark.live
async def test_a_selector_that_finds_nothing_is_named(tmp_path: Path) -> None:
    membership = membership_of(tmp_path)
    with FakeMember(tmp_path, "a", role="leader", members=listing("a")) as member:
        await membership.add_processes([member.pid])
        events = await collect(
            ClusterCollector(membership), lambda events: bool(of_kind(events, CollectorStatus))
        )

    assert of_kind(events, CollectorStatus)[0].reason.startswith("my.toml finds no commit:")


@pytest.mark.live
async def test_a_member_that_has_not_told_its_name_is_called_by_its_address(tmp_path: Path) -> None:
    text = DESCRIPTION.replace('name_option = "--name"', "") + 'name = "status: name"'
    membership = membership_of(tmp_path, text)
    with FakeMember(tmp_path, "a") as a:
        await membership.add_processes([a.pid])

        assert membership.names_by_pid == {a.pid: f"127.0.0.1:{a.port}"}
