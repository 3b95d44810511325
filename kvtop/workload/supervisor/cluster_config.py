"""Reads the config file that lists a cluster's nodes. There are two formats.

The classic format, that of KVstorageBaseRaft-cpp, has ``nodeNip=HOST`` and ``nodeNport=PORT`` lines
for N = 0, 1, ... and ``#`` comments. Values may be quoted.

A ``*.toml`` file has one ``[[node]]`` table per node, with ``host``, ``port`` and optionally ``id``
(by default its position), ``resp_port`` and ``status_port``. A top-level ``dir`` is optional.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from msgspec import Struct

from kvtop.util.text_files import parse_toml_text, read_settings
from kvtop.workload.rpc.addresses import NodeAddress

MAX_NODE_ID = 9999
_MAX_PORT = 65535
_CLASSIC_LINE = re.compile(r"""node([0-9]{1,4})(ip|port)\s*=\s*(["']?)([!$-&(-~]+)\3""")
"""Matches a setting. Its value may be quoted, and is printable ASCII without spaces or quotes."""
_BINARY = re.compile("[\0\udc80-\udcff]")
_PORT_KEYS = ("port", "resp_port", "status_port")


class ConfigError(ValueError):
    """A config file is unreadable or invalid. The message starts with the file and the line."""


class NodeConfig(Struct, frozen=True):
    """The ID, address and ports of one node.

    A ``resp_port`` of 0 disables the RESP server, unless ``--resp-port`` is given. A
    ``status_port`` of 0 means any free port.
    """

    id: int
    address: NodeAddress
    resp_port: int = 0
    status_port: int = 0


class ClusterConfig(Struct, frozen=True):
    """All nodes by ID, and their data directory as the file spells it, if it names one."""

    nodes: dict[int, NodeConfig]
    directory: Path | None = None

    @property
    def addresses(self) -> dict[int, NodeAddress]:
        """The RPC address of each node."""
        return {node: config.address for node, config in self.nodes.items()}


def load_config(path: Path) -> ClusterConfig:
    """Read a config file in the format that its suffix indicates. Raises ConfigError."""
    text = read_config_text(path)
    parse = parse_toml if path.suffix.lower() == ".toml" else parse_classic
    return parse(text, path)


def read_config_text(path: Path) -> str:
    """Return the text of a settings file. Raises ConfigError."""
    try:
        return read_settings(path)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None


def parse_classic(text: str, path: Path) -> ClusterConfig:
    """Parse a config of ``nodeNip=HOST`` and ``nodeNport=PORT`` lines. Raises ConfigError.

    ``path`` is only used in error messages.
    """
    hosts: dict[int, tuple[str, int]] = {}  # value and line number, by node
    ports: dict[int, tuple[int, int]] = {}
    for line_number, line in enumerate(text.splitlines(), 1):
        stripped = line.partition("#")[0].strip()
        if not stripped:
            continue
        if _BINARY.search(stripped):
            raise ConfigError(f"{path} is not a text file in UTF-8 or UTF-16")
        match = _CLASSIC_LINE.fullmatch(stripped)
        if match is None:
            raise config_error(path, line_number, "expected nodeNip=HOST or nodeNport=PORT")
        node, key, value = int(match[1]), match[2], match[4]
        if node in (hosts if key == "ip" else ports):
            raise config_error(path, line_number, f"node{node}{key} is given twice")
        if key == "ip":
            hosts[node] = value, line_number
        else:
            ports[node] = _parse_port(value, path, line_number), line_number
    if not hosts and not ports:
        raise config_error(path, 1, "no nodes are listed")
    if incomplete := hosts.keys() ^ ports.keys():
        node = min(incomplete)
        line_number = (hosts.get(node) or ports[node])[1]
        missing = "port" if node in hosts else "ip"
        raise config_error(path, line_number, f"node{node} has no node{node}{missing}")
    nodes = {
        node: NodeConfig(node, NodeAddress(hosts[node][0], ports[node][0]))
        for node in sorted(hosts)
    }
    _check_unique(nodes, path, {node: ports[node][1] for node in nodes})
    return ClusterConfig(nodes)


def read_toml(text: str, path: Path) -> dict[str, Any]:
    """Parse any TOML text. Raises ConfigError with the line of a syntax error."""
    try:
        return parse_toml_text(text)
    except ValueError as error:
        match = re.search(r"line (\d+)", str(error))
        raise config_error(path, int(match[1]) if match else 1, str(error)) from None


def parse_toml(text: str, path: Path) -> ClusterConfig:
    """Parse the TOML format. ``path`` is for error messages. Raises ConfigError."""
    data = read_toml(text, path)
    if unknown := data.keys() - {"node", "dir"}:
        raise config_error(path, find_key_line(text, min(unknown)), f"unknown key {min(unknown)}")
    # tomllib reports no positions, so the tables are matched with their headers by order.
    lines = [
        line_number
        for line_number, line in enumerate(text.splitlines(), 1)
        if re.match(r"\s*\[\[node]]", line)
    ]
    tables = data.get("node")
    if not isinstance(tables, list) or not tables or len(lines) != len(tables):
        raise config_error(path, 1, "needs a [[node]] table for each node")
    nodes: dict[int, NodeConfig] = {}
    line_by_node: dict[int, int] = {}
    for position, (table, line_number) in enumerate(zip(tables, lines, strict=True)):
        config = _parse_toml_node(table, position, path, text, line_number)
        if config.id in nodes:
            raise config_error(path, line_number, f"node {config.id} is given twice")
        nodes[config.id] = config
        line_by_node[config.id] = line_number
    _check_unique(nodes, path, line_by_node)
    directory = data.get("dir")
    if directory is not None and not isinstance(directory, str):
        raise config_error(path, find_key_line(text, "dir"), "dir must be a string")
    return ClusterConfig(nodes, Path(directory) if directory else None)


def _parse_toml_node(
    table: Any, position: int, path: Path, text: str, line_number: int
) -> NodeConfig:
    if unknown := table.keys() - {"id", "host", *_PORT_KEYS}:
        name = min(unknown)
        raise config_error(
            path, find_key_line(text, name, line_number), f"unknown key {name} in this table"
        )
    if not isinstance(table.get("host"), str) or "port" not in table:
        raise config_error(path, line_number, "this table needs a host (a string) and a port")
    node = table.get("id", position)
    if type(node) is not int or not 0 <= node <= MAX_NODE_ID:
        raise config_error(
            path,
            find_key_line(text, "id", line_number),
            f"id must be an integer from 0 to {MAX_NODE_ID}",
        )
    ports = {
        name: _parse_port(str(table[name]), path, find_key_line(text, name, line_number))
        for name in _PORT_KEYS
        if name in table
    }
    return NodeConfig(node, NodeAddress(table["host"], ports.pop("port")), **ports)


def _check_unique(nodes: dict[int, NodeConfig], path: Path, lines: dict[int, int]) -> None:
    taken: dict[NodeAddress, int] = {}
    for node, config in nodes.items():
        for port in (config.address.port, config.resp_port, config.status_port):
            address = NodeAddress(config.address.host, port)
            if port and address in taken:
                message = f"node {node} and node {taken[address]} both use {address}"
                raise config_error(path, lines[node], message)
            taken[address] = node


def _parse_port(text: str, path: Path, line_number: int) -> int:
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= _MAX_PORT):
        raise config_error(path, line_number, f"{text!r} is not a port from 1 to {_MAX_PORT}")
    return int(text)


def find_key_line(text: str, key: str, first: int = 1) -> int:
    """Return the number of the line that sets ``key``, searching from line number ``first``.

    Returns ``first`` if no such line is found.
    """
    for line_number, line in enumerate(text.splitlines()[first - 1 :], first):
        if re.match(rf"\s*\[*{re.escape(key)}\b", line):
            return line_number
    return first


def config_error(path: Path, line_number: int, message: str) -> ConfigError:
    """Return an error that points to a line of a config file."""
    return ConfigError(f"{path}:{line_number}: {message}")
