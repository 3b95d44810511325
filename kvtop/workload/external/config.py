r"""Loads the TOML file that describes an external Raft store (``kvtop --cluster FILE``).

    nodes = 3
    start = "./server --id {n} --port 700{n}"
    client = "./load --port 7000"

    [log]
    leader = 'entering leader state: term=(?P<term>\d+)'

The keys are documented in docs/store.md and on `ExternalStore`. Every error names the file and,
where possible, the line.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from pathlib import Path
from typing import Any

from msgspec import Struct

from kvtop.util.process import module_command
from kvtop.util.user_regex import PatternError, UserPattern
from kvtop.workload.external.monitor import (
    METRICS,
    METRICS_ONLY,
    NODE_NUMBER,
    ROLES,
    ExternalStore,
)
from kvtop.workload.supervisor.cluster_config import (
    ConfigError,
    config_error,
    find_key_line,
    read_toml,
)
from kvtop.workload.supervisor.plan import LAUNCHER, Plan

_MAX_PROCESSES = 99
"""The limit for ``nodes`` and for ``clients``."""
_KEY_TYPES = {
    "nodes": int,
    "first": int,
    "start": str,
    "find": str,
    "client": str,
    "clients": int,
    "log": dict,
    "status": dict,
}
_TYPE_NAMES = {int: "a number", str: "a string", dict: "a table"}
_LOG_KEYS = ("file", *ROLES, METRICS_ONLY)
_STATUS_KEYS = ("url", "role", *METRICS)
_PATTERN_GROUPS = ("node", *METRICS)

_SUDO = re.compile(r"(^|[\s'\"/])sudo\s")
_SHELL_SYNTAX = re.compile(r"&&?|\|\|?|;|[\d&]?>+\S*|~/\S*|\$[A-Z{]\S*")
"""An argument that only a shell would interpret: an operator, a redirection or an expansion."""
_SHELL_PREFIX = re.compile(r"\w+=|cd$")
"""A first word that is not a program: a variable assignment or ``cd``."""


class _Source(Struct, frozen=True):
    """The file that is being loaded, for error messages."""

    path: Path
    text: str

    def error(self, key: str, reason: str) -> ConfigError:
        """Return an error that points at the line of ``key``."""
        return config_error(self.path, find_key_line(self.text, key), f"{key} {reason}")


def load_store(path: Path, directory: Path | None = None) -> ExternalStore:
    """Read and validate the description of a store. Raises ConfigError.

    Its commands will run in ``directory``, which defaults to the directory of the file.
    """
    source = _Source(path, _read_text(path))
    data = read_toml(source.text, path)
    _check_keys(data, source)
    _check_commands(data, directory or path.parent, source)
    log_file, log_patterns = _parse_log_table(data.get("log", {}), source)
    status = data.get("status", {})
    _check_status_table(status, "leader" in log_patterns, source)
    first = data.get("first", 0)
    store = ExternalStore(
        nodes=tuple(f"node{number}" for number in range(first, first + data["nodes"])),
        start=data.get("start", ""),
        find=data.get("find", ""),
        client=data.get("client", ""),
        clients=data.get("clients", 1),
        log=log_patterns,
        file=log_file,
        status=status,
    )
    _check_nodes_are_distinguishable(store, source)
    if store.find and store.log and not store.file:
        raise source.error("log", "needs a file: kvtop sees the output only of nodes it starts")
    return store


def make_external_plan(store: ExternalStore, no_stress: bool, directory: Path) -> Plan:
    """Plan the store's nodes and clients for the supervisor. They run in ``directory``."""
    if store.has_launcher:
        commands = {LAUNCHER: store.start}
    else:
        commands = {name: store.for_node(store.start, name) for name in store.nodes}
    if store.client and not no_stress:
        for number in range(store.clients):
            commands[f"client{number}"] = store.client.replace(NODE_NUMBER, str(number))
    # The wrapper makes each command exit when the supervisor does.
    wrapper = [*module_command("kvtop.util.process"), str(os.getpid())]
    command_lines = {name: [*wrapper, *shlex.split(command)] for name, command in commands.items()}
    unknown_ports = dict.fromkeys(store.nodes, (0, 0))
    return Plan(unknown_ports, command_lines, directory)


def _read_text(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig")
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path} is not a text file") from None


def _check_keys(data: dict[str, Any], source: _Source) -> None:
    for key, value in data.items():
        if key not in _KEY_TYPES:
            raise source.error(key, f"is an unknown key: use {', '.join(_KEY_TYPES)}")
        if type(value) is not _KEY_TYPES[key]:  # isinstance() would accept true as a number.
            raise source.error(key, f"must be {_TYPE_NAMES[_KEY_TYPES[key]]}")
    for key in ("nodes", "clients"):
        if not 1 <= data.get(key, 1) <= _MAX_PROCESSES:
            raise source.error(key, f"must be 1 to {_MAX_PROCESSES}")
    if data.get("first", 0) < 0:
        raise source.error("first", "must be 0 or more")
    has_start_or_find = len(data.keys() & {"start", "find"}) == 1
    if "nodes" not in data or not has_start_or_find:
        raise ConfigError(f"{source.path}: set nodes, and either start or find")


def _check_commands(data: dict[str, Any], directory: Path, source: _Source) -> None:
    if "find" in data:
        if "client" in data:
            raise source.error("client", "requires start: kvtop only watches nodes that it finds")
        _compile_pattern("find", data["find"], source)
    for key, first_number in (("start", data.get("first", 0)), ("client", 0)):
        if key not in data:
            continue
        problem = _command_problem(data[key].replace(NODE_NUMBER, str(first_number)), directory)
        if problem:
            raise source.error(key, problem)


def _command_problem(command: str, directory: Path) -> str:
    """Return why a command cannot be run without a shell, or "" if it can."""
    try:
        words = shlex.split(command)
    except ValueError as error:
        return f"is not a valid command: {str(error).lower()}"
    if not words:
        return "must be a command"
    if os.geteuid() != 0 and _SUDO.search(command):
        return "uses sudo, so kvtop could not stop it: remove sudo and run sudo kvtop instead"
    has_shell_syntax = "sh -c " not in command and any(map(_SHELL_SYNTAX.fullmatch, words))
    if has_shell_syntax or _SHELL_PREFIX.match(words[0]):
        return "needs a shell: write sh -c '...', or the name of a script"
    program = directory / words[0] if "/" in words[0] else words[0]
    if not shutil.which(program):
        return f"cannot be run: there is no program {program}"
    return ""


def _parse_log_table(table: dict[str, Any], source: _Source) -> tuple[str, dict[str, UserPattern]]:
    """Return the log file and the compiled patterns of ``[log]``."""
    patterns = {}
    for key, value in table.items():
        if key not in _LOG_KEYS:
            raise source.error(key, f"is an unknown key in [log]: use {', '.join(_LOG_KEYS)}")
        if not isinstance(value, str):
            raise source.error(key, "must be a string")
        if key != "file":
            patterns[key] = _compile_pattern(key, value, source)
    return table.get("file", ""), patterns


def _compile_pattern(key: str, text: str, source: _Source) -> UserPattern:
    try:
        pattern = UserPattern(text)
    except PatternError as error:
        raise source.error(key, f"is not a valid regular expression: {error}") from None
    unknown_groups = pattern.group_names.difference(_PATTERN_GROUPS)
    if unknown_groups:
        known = ", ".join(_PATTERN_GROUPS)
        raise source.error(key, f"has an unknown group {min(unknown_groups)}: use {known}")
    return pattern


def _check_status_table(table: dict[str, Any], has_leader_pattern: bool, source: _Source) -> None:
    for key, value in table.items():
        if key not in _STATUS_KEYS:
            raise source.error(key, f"is an unknown key in [status]: use {', '.join(_STATUS_KEYS)}")
        if not isinstance(value, str):
            raise source.error(key, "must be a string")
    reports_role = "url" in table and "role" in table
    if not has_leader_pattern and not reports_role:
        raise ConfigError(
            f"{source.path}: to identify the leader, set leader in [log], "
            "or url and role in [status]"
        )
    if table and not re.match("https?://.", table.get("url", "")):
        key = "url" if "url" in table else "status"
        raise source.error(key, "needs an address that begins with http://")


def _check_nodes_are_distinguishable(store: ExternalStore, source: _Source) -> None:
    """Check that each log line and each status page can be attributed to one node."""
    has_several_nodes = len(store.nodes) > 1
    url = store.status.get("url")
    if has_several_nodes and url is not None and NODE_NUMBER not in url:
        raise source.error("url", f"must contain {NODE_NUMBER}, the number of the node")
    if store.file:
        nodes_share_a_log = has_several_nodes and NODE_NUMBER not in store.file
    else:
        nodes_share_a_log = store.has_launcher
    for key, pattern in store.log.items():
        if nodes_share_a_log and "node" not in pattern.group_names:
            raise source.error(key, "needs a group (?P<node>...), because all nodes share one log")
