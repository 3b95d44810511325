"""Reads the file that says how somebody's own Raft store starts, and who tells its roles.

    nodes = 3
    start = "./server --id {n} --port 700{n}"
    client = "./load --port 7000"

    [log]
    leader = 'entering leader state: term=(?P<term>\\d+)'

``start`` is run for each node, or once if it has no ``{n}``: then the program's children are the
nodes, in the order of their start. Nodes that run already have ``find`` instead: a pattern for
their command lines, with or without ``{n}`` as well. ``hosts`` are their machines, one for each
node.

Patterns of ``[log]`` have the groups of `FIGURES` and, in a log that several nodes write, ``node``.
They are for the output of what kvtop starts, and for ``file`` where nodes log to one. Instead of
``[log]``, or beside it, ``[status]`` has the ``url`` of a node's JSON and where in it its ``role``
and figures are.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvtop.workload.external.monitor import FIGURES, ROLES, ExternalStore
from kvtop.workload.process import module_command
from kvtop.workload.supervisor.cluster_config import (
    ConfigError,
    config_error,
    find_key_line,
    read_toml,
)
from kvtop.workload.supervisor.plan import LAUNCHER, Plan

_MAX_NODES = 99
_KEYS = {
    "nodes": int,
    "first": int,
    "start": str,
    "find": str,
    "hosts": list,
    "client": str,
    "clients": int,
    "log": dict,
    "status": dict,
}
_KINDS = {int: "a number", str: "text", dict: "a table", list: "a list"}
Refuse = Callable[[str, str], ConfigError]
"""Makes the error for a key, with its line, from the key and what is wrong with it."""


def load_store(path: Path, directory: Path | None = None) -> ExternalStore:
    """Read and check the file. Raises ConfigError.

    Programs run in ``directory``, or in the file's if none is given.
    """
    try:
        text = path.read_text("utf-8-sig")
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path} is no text") from None
    data = read_toml(text, path)

    def refuse(key: str, reason: str) -> ConfigError:
        return config_error(path, find_key_line(text, key), f"{key} {reason}")

    _check_keys(data, refuse)
    if "nodes" not in data or ("start" in data) == ("find" in data):
        raise ConfigError(f"{path}: nodes is needed, and either start or find")
    first = data.pop("first", 0)
    nodes = tuple(f"node{number}" for number in range(first, first + data.pop("nodes")))
    _check_commands(data, first, directory or path.parent, refuse)
    log = data.pop("log", {})
    file = log.pop("file", "")
    if not isinstance(file, str):
        raise refuse("file", "must be text")
    for key, value in log.items():
        if key not in (*ROLES, "figures") or not isinstance(value, str):
            raise refuse(key, f"is none of file, {', '.join(ROLES)}, figures, each a text")
        log[key] = _pattern(key, value, refuse)
    _check_status(data.get("status", {}), "leader" in log, path, refuse)
    store = ExternalStore(nodes, tuple(map(str, data.pop("hosts", ()))), log=log, file=file, **data)
    _check_sources(store, refuse)
    return store


def _check_keys(data: dict[str, Any], refuse: Refuse) -> None:
    for key, value in data.items():
        if key not in _KEYS:
            raise refuse(key, f"is unknown: there are {', '.join(_KEYS)}")
        if type(value) is not _KEYS[key]:
            raise refuse(key, f"must be {_KINDS[_KEYS[key]]}")
    for key in ("nodes", "clients"):
        if not 1 <= data.get(key, 1) <= _MAX_NODES:
            raise refuse(key, f"must be 1 to {_MAX_NODES}")
    if data.get("first", 0) < 0:
        raise refuse("first", "must be 0 or more")


def _check_commands(data: dict[str, Any], first: int, directory: Path, refuse: Refuse) -> None:
    if "find" in data:
        if "client" in data:
            raise refuse("client", "is for nodes that kvtop starts")
        _pattern("find", data["find"], refuse)
    for key, number in (("start", first), ("client", 0)):
        command = data.get(key, "").replace("{n}", str(number))
        if key in data and (problem := _problem(command, directory)):
            raise refuse(key, problem)


def _check_status(status: dict[str, Any], log_has_leader: bool, path: Path, refuse: Refuse) -> None:
    for key, value in status.items():
        if key not in ("url", "role", *FIGURES) or type(value) is not str:
            raise refuse(key, f"is none of url, role, {', '.join(FIGURES)}, each a text")
    if not log_has_leader and not {"url", "role"} <= status.keys():
        raise ConfigError(f"{path}: who leads must be told by leader in [log] or role in [status]")
    if status and not re.match("https?://.", status.get("url", "")):
        key = "url" if "url" in status else "status"
        raise refuse(key, "needs an address that begins with http://")


def _check_sources(store: ExternalStore, refuse: Refuse) -> None:
    """Check that the logs and status pages of several nodes can be told apart."""
    if store.hosts:
        _check_hosts(store, refuse)
    hosts = store.hosts or ("this machine",) * len(store.nodes)
    share_host = len(set(hosts)) < len(hosts)
    if share_host and "{n}" not in store.status.get("url", "{n}"):
        raise refuse("url", "must have {n}, the number of the node")
    share_log = store.has_launcher
    if store.file:
        share_log = share_host and "{n}" not in store.file
    for key, pattern in store.log.items():
        if share_log and "node" not in pattern.groupindex:
            raise refuse(key, "needs a group (?P<node>...), as all nodes write to one log")
    if store.find and store.log and not store.file:
        raise refuse("log", "needs a file: kvtop reads the output only of what it starts")


def _check_hosts(store: ExternalStore, refuse: Refuse) -> None:
    if not store.find:
        raise refuse("hosts", "is for nodes that run already: write find in place of start")
    if len(store.hosts) != len(store.nodes):
        raise refuse("hosts", f"must name {len(store.nodes)} hosts, one for each node")
    if store.file and not store.file.startswith("/"):
        raise refuse("file", "must begin with /, as it is on another host")
    if "leader" in store.log and "term" not in store.log["leader"].groupindex:
        raise refuse("leader", "needs a group (?P<term>...), which tells the newest of two leaders")


_SHELL_WORD = re.compile(r"&&?|\|\|?|;|[\d&]?>+\S*|~/\S*|\$[A-Z{]\S*")
_SHELL_COMMAND = re.compile(r"\w+=|cd$")


def _problem(command: str, directory: Path) -> str:
    """Return why a command cannot be run, or ""."""
    try:
        words = shlex.split(command)
    except ValueError as error:
        return f"is no command: {str(error).lower()}"
    if not words:
        return "must be a command"
    if os.geteuid() and re.search(r"(^|[\s'\"/])sudo\s", command):
        return (
            "has sudo, and kvtop could not end what that starts: leave it out, and run sudo kvtop"
        )
    has_shell_word = "sh -c " not in command and any(map(_SHELL_WORD.fullmatch, words))
    if _SHELL_COMMAND.match(words[0]) or has_shell_word:
        return "needs a shell: write sh -c '...', or the name of a script"
    program = directory / words[0] if "/" in words[0] else words[0]
    return "" if shutil.which(program) else f"cannot be run: there is no program {program}"


def _pattern(key: str, value: str, refuse: Refuse) -> re.Pattern[str]:
    try:
        pattern = re.compile(value)
    except re.error as error:
        raise refuse(key, f"is no regular expression: {error}") from None
    if unknown := pattern.groupindex.keys() - {"node", *FIGURES}:
        raise refuse(key, f"has a group {min(unknown)}: there are node, {', '.join(FIGURES)}")
    return pattern


def make_external_plan(store: ExternalStore, no_stress: bool, directory: Path) -> Plan:
    commands = {LAUNCHER: store.start}
    if not store.has_launcher:
        commands = {name: store.for_node(store.start, name) for name in store.nodes}
    if store.client and not no_stress:
        clients = range(store.clients)
        commands |= {f"client{n}": store.client.replace("{n}", str(n)) for n in clients}
    # Each command ends with the supervisor.
    wrapper = [*module_command("kvtop.workload.process"), str(os.getpid())]
    command_lines = {name: [*wrapper, *shlex.split(text)] for name, text in commands.items()}
    return Plan(dict.fromkeys(store.nodes, (0, 0)), command_lines, directory)
