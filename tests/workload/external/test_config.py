"""Loading and validating the TOML file that describes an external store."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.workload.external.config import load_store
from kvtop.workload.supervisor.cluster_config import ConfigError
from tests.environment import NOBODY
from tests.machine import on_machine
from tests.workload.external.store_files import STARTED_NODES, load, write_store_file

FOUND_NODES = "nodes = 2\nfind = 'x'\n"
LEADER_PATTERN = "[log]\nleader = 'a'\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        # Keys and types
        ("nodes = ", "my.toml:1: Invalid value"),
        ("nodes = 3\nstrat = 'x'", "my.toml:2: strat is an unknown key"),
        ("nodes = '3'", "my.toml:1: nodes must be a number"),
        ("nodes = 0", "nodes must be 1 to 99"),
        ("nodes = 3", "set nodes, and either start or find"),
        (STARTED_NODES + "find = 'x'", "set nodes, and either start or find"),
        (STARTED_NODES + "first = -1", "first must be 0 or more"),
        # Commands
        (FOUND_NODES + "client = 'x'", "client requires start"),
        ("nodes = 3\nstart = './none'", "my.toml:2: start cannot be run: there is no program"),
        ("nodes = 3\nstart = '\"'", "start is not a valid command: no closing quotation"),
        ("nodes = 3\nstart = 'cd a && ./b'", "my.toml:2: start needs a shell: write sh -c"),
        ("nodes = 3\nstart = 'sleep {n} > log 2>&1'", "start needs a shell"),
        ("nodes = 3\nstart = 'A=1 sleep {n}'", "start needs a shell"),
        # [log]
        (STARTED_NODES, "to identify the leader, set leader in [log], or url and role in [status]"),
        (FOUND_NODES + LEADER_PATTERN, "my.toml:3: log needs a file"),
        (STARTED_NODES + "[log]\nleader = '('", "my.toml:4: leader is not a valid regular expr"),
        (STARTED_NODES + "[log]\nleader = '(?P<x>a)'", "has an unknown group x: use node, term"),
        (STARTED_NODES + "[log]\nboss = 'a'", "my.toml:4: boss is an unknown key in [log]: use"),
        (STARTED_NODES + "[log]\nleader = 1", "my.toml:4: leader must be a string"),
        ("nodes = 3\nstart = 'sleep 1'\n" + LEADER_PATTERN, "leader needs a group (?P<node>"),
        # [status]
        (STARTED_NODES + LEADER_PATTERN + "[status]\nterm = 'a'", "status needs an address"),
        (STARTED_NODES + "[status]\nurl = 'localhost:80{n}'\nrole = 'a'", "url needs an address"),
        (STARTED_NODES + "[status]\nurl = 'http://a'\nrole = 'a'", "url must contain {n}"),
        (STARTED_NODES + "[status]\nport = 3", "my.toml:4: port is an unknown key in [status]"),
    ],
)
def test_invalid_file_is_rejected_with_a_reason(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text)

    assert message in str(caught.value)


@pytest.mark.live
def test_sudo_is_rejected_for_an_unprivileged_user(tmp_path: Path) -> None:
    file = write_store_file(tmp_path, "nodes = 3\nstart = 'sudo sleep {n}'\n" + LEADER_PATTERN)
    tmp_path.chmod(0o755)

    def expect_rejection() -> None:
        with pytest.raises(ConfigError, match="start uses sudo, so kvtop could not stop it"):
            load_store(Path("/mnt", file.name))

    on_machine({"/mnt": tmp_path}, expect_rejection, NOBODY)
