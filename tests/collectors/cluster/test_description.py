"""Loading and validating the TOML file that describes a store."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.collectors.cluster.description import load_description
from kvtop.workload.supervisor.cluster_config import ConfigError
from tests.collectors.cluster.stores import describe
from tests.environment import NOBODY
from tests.machine import on_machine

STARTED_NODES = 'nodes = 3\nstart = "sleep {n}"\n'
PAGES = "ports = [1]\n[pages]\na = '/a'\n[figures]\n"
LEADER_PATTERN = "[log]\nleader = 'a'\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        # Keys and types
        ("nodes = ", "my.toml:1: Invalid value"),
        ("nodes = 3\nstrat = 'x'", "my.toml:2: strat is an unknown key"),
        ("nodes = '3'", "my.toml:1: nodes is not valid: expected int, got str"),
        ("nodes = 0", "nodes is not valid: expected int >= 1"),
        ("\nfind = 'x'", "my.toml:2: find is an unknown key: use"),
        ("[status]", "status is an unknown key: use"),
        (STARTED_NODES + "first = -1", "first is not valid: expected int >= 0"),
        # Commands
        ("client = 'x'\n" + LEADER_PATTERN, "client requires start"),
        ("start = 'x'\n" + LEADER_PATTERN, "start needs nodes"),
        (
            "nodes = 3\nstart = './none'\n" + LEADER_PATTERN,
            "my.toml:2: start cannot be run: there is no program",
        ),
        (
            "nodes = 3\nstart = '\"'\n" + LEADER_PATTERN,
            "start is not a valid command: no closing quotation",
        ),
        (
            "nodes = 3\nstart = 'cd a && ./b'\n" + LEADER_PATTERN,
            "my.toml:2: start needs a shell: write sh -c",
        ),
        ("nodes = 3\nstart = 'sleep {n} > log 2>&1'\n" + LEADER_PATTERN, "start needs a shell"),
        ("nodes = 3\nstart = 'A=1 sleep {n}'\n" + LEADER_PATTERN, "start needs a shell"),
        # [log]
        (STARTED_NODES, "role is missing: set it in [figures], or else set leader in [log]"),
        (LEADER_PATTERN, "my.toml:1: log needs a file"),
        (STARTED_NODES + "[log]\nleader = '('", "my.toml:4: leader is not a valid regular expr"),
        (STARTED_NODES + "[log]\nleader = '(?P<x>a)'", "has an unknown group x: use node, term"),
        (STARTED_NODES + "[log]\nboss = 'a'", "my.toml:4: boss is an unknown key in [log]: use"),
        (STARTED_NODES + "[log]\nleader = 1", "my.toml:3: log is not valid: expected str, got int"),
        ("nodes = 3\nstart = 'sleep 1'\n" + LEADER_PATTERN, "leader needs a group (?P<node>"),
        # [pages] and [figures]
        (PAGES + "boss = 'a: b'", "my.toml:5: boss is an unknown key in [figures]: use role,"),
        (PAGES + "role = 'state'", 'my.toml:5: role must be "PAGE: SELECTOR", with a page of'),
        (PAGES + "role = 'a: x{'", "role is neither a Prometheus selector nor a JMESPath"),
        ("[pages]\na = 'http://a/'", 'my.toml:2: a must be a path, such as "/status"'),
        ("[pages]\na = 'DELETE /a'", "a must be a path"),
        ("[pages]\na = '/a'\n[figures]\nrole = 'a: b'", "pages need a port"),
    ],
)
def test_invalid_file_is_rejected_with_a_reason(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        describe(tmp_path, text, start=True)

    assert message in str(caught.value)


@pytest.mark.live
def test_sudo_is_rejected_for_an_unprivileged_user(tmp_path: Path) -> None:
    file = tmp_path / "my.toml"
    file.write_text("nodes = 3\nstart = 'sudo sleep {n}'\n" + LEADER_PATTERN)
    tmp_path.chmod(0o755)

    def expect_rejection() -> None:
        with pytest.raises(ConfigError, match="start uses sudo, so kvtop could not stop it"):
            load_description(Path("/mnt", file.name), Path("/mnt"))

    on_machine({"/mnt": tmp_path}, expect_rejection, NOBODY)
