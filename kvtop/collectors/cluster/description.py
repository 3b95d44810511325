"""Loads the TOML file that says how to watch a replicated store, and how to start it.

    programs = ["server"]
    ports = [8080]
    [pages]
    status = "/status"
    [figures]
    role = "status: raft.state"

docs/descriptions.md has all keys. Every error names the file and, where possible, the line.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import jmespath
import msgspec
from jmespath.exceptions import JMESPathError
from jmespath.parser import ParsedResult
from msgspec import Meta, Struct

from kvtop.collectors.cluster.catalog import SHIPPED, path_of
from kvtop.collectors.cluster.figures import CONVERTERS
from kvtop.collectors.cluster.prometheus import Selector
from kvtop.util.user_regex import PatternError, UserPattern
from kvtop.workload.supervisor.cluster_config import (
    config_error,
    find_key_line,
    read_config_text,
    read_toml,
)
from kvtop.workload.supervisor.commands import NODE_NUMBER, command_problem

LOG_ROLES = "leader", "follower", "candidate"
LOG_FIGURES = "term", "commit", "applied"
_LOG_KEYS = "file", *LOG_ROLES, "metrics"
_LOG_GROUPS = "node", *LOG_FIGURES
_REQUEST = re.compile(r"(?:(?P<method>GET|POST) +)?(?P<path>/[!-~]*)(?: +(?P<body>.+))?", re.DOTALL)
_UNITS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "kB": 1e3, "MB": 1e6, "KiB": 1 << 10, "MiB": 1 << 20}
_WITH_UNIT = re.compile(r"(?P<selector>.*\S)\s+in\s+(?P<unit>\w+)", re.DOTALL)
_Word = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_-]+\Z")]
_ProcessCount = Annotated[int, Meta(ge=1, le=99)]


class Request(Struct, frozen=True):
    """An HTTP request that a cluster description tells kvtop to send."""

    method: str
    path: str
    body: bytes = b""
    is_counted: bool = False
    """For a read that kvtop sends as a probe, whether the store counts it in its ``reads``
    metric.
    """


class Source(Struct, frozen=True):
    """Where to read a value: a status page, and a selector within that page.

    The page's format decides whether the Prometheus selector or the JMESPath expression applies.
    """

    page: str
    metric: Selector | None
    json_path: ParsedResult | None
    unit: float = 1.0
    """The factor that converts the page's value to seconds or bytes."""


class TokenSource(Struct, frozen=True, forbid_unknown_fields=True):
    """The environment variable that has a store's token, and the HTTP header that takes it."""

    variable: _Word
    header: _Word


class _TestRead(Struct, forbid_unknown_fields=True):
    request: str
    is_counted: bool = False


class Settings(Struct, frozen=True):
    """The raw keys of a cluster description's TOML file."""

    title: str = ""
    programs: tuple[str, ...] = ()
    name_option: str = ""
    ports: tuple[Annotated[int, Meta(ge=1, le=65535)], ...] = ()
    port_options: tuple[str, ...] = ()
    host_header: Annotated[str, Meta(pattern=r"\A[!-~]*\Z")] = ""
    interval: Annotated[float, Meta(ge=0.25, le=2)] = 1.0
    token: TokenSource | None = None
    ping: str = ""
    test_read: tuple[_TestRead, ...] = ()
    pages: dict[str, str] = {}
    hints: dict[str, str] = {}
    figures: dict[str, str | list[str]] = {}
    log: dict[str, str] = {}
    nodes: _ProcessCount | None = None
    first: Annotated[int, Meta(ge=0)] = 0
    start: str = ""
    client: str = ""
    clients: _ProcessCount = 1


class Description(Struct, frozen=True):
    """A validated cluster description, which says how to watch and start a replicated store."""

    path: Path
    settings: Settings
    pages: Mapping[str, Request]
    figures: Mapping[str, tuple[Source, ...]]
    """Where to read each value, such as the term, with its sources in order of preference."""
    ping: Request | None
    test_reads: tuple[Request, ...]
    log: Mapping[str, UserPattern]
    """The regular expressions of the ``[log]`` table, by key."""

    @property
    def title(self) -> str:
        """The store's name in the header."""
        return self.settings.title or self.path.stem

    @property
    def is_shipped(self) -> bool:
        """Whether the description comes with kvtop.

        Such a description covers several versions of a store, so some values may be missing.
        """
        return self.path in map(path_of, SHIPPED)

    @property
    def log_file(self) -> str:
        """The path template of the log file, or "" if the nodes log to standard output or error."""
        return self.settings.log.get("file", "")

    @property
    def node_names(self) -> tuple[str, ...]:
        """The names of the nodes that the description's ``start`` command launches."""
        first = self.settings.first
        return tuple(f"node{number}" for number in range(first, first + (self.settings.nodes or 0)))

    @property
    def has_launcher(self) -> bool:
        """Whether the ``start`` command launches all nodes as its children, in node order."""
        return bool(self.settings.start) and NODE_NUMBER not in self.settings.start

    @property
    def reports_commits(self) -> bool:
        """Whether the commit index is available, from which the throughput is derived."""
        in_log = any("commit" in pattern.group_names for pattern in self.log.values())
        return in_log or "commit" in self.figures


class _BadKey(Exception):
    """An invalid key in a description. The arguments are the key and what is wrong with it."""


def load_description(path: Path, start_in: Path | None = None) -> Description:
    """Read and validate a cluster description. Raises ConfigError.

    If kvtop is to start the store, ``start_in`` is the directory in which the description's
    commands will run.
    """
    text = read_config_text(path)
    try:
        description = _describe(path, _settings(read_toml(text, path)))
        if start_in is not None and description.settings.start:
            _check_start(description, start_in)
        else:
            _check_attach(description)
    except _BadKey as error:
        key, reason = error.args
        raise config_error(path, find_key_line(text, key), f"{key} {reason}") from None
    return description


def _settings(data: dict[str, Any]) -> Settings:
    known = Settings.__struct_fields__
    for key, value in data.items():
        if key not in known:
            raise _BadKey(key, f"is an unknown key: use {', '.join(known)}")
        try:
            msgspec.convert({key: value}, Settings)
        except msgspec.ValidationError as error:
            problem = str(error).partition(" - at ")[0].replace("`", "").replace(" | null", "")
            raise _BadKey(key, f"is not valid: {problem[0].lower()}{problem[1:]}") from None
    return msgspec.convert(data, Settings)


def _describe(path: Path, settings: Settings) -> Description:
    description = Description(
        path,
        settings,
        pages={name: _request(name, text) for name, text in settings.pages.items()},
        figures={name: _sources(name, settings) for name in settings.figures},
        ping=_request("ping", settings.ping) if settings.ping else None,
        test_reads=tuple(
            _request("test_read", read.request, read.is_counted) for read in settings.test_read
        ),
        log={key: _pattern(key, text) for key, text in settings.log.items() if key != "file"},
    )
    if "role" not in description.figures and "leader" not in description.log:
        raise _BadKey("role", "is missing: set it in [figures], or else set leader in [log]")
    if unknown := settings.hints.keys() - settings.pages.keys():
        raise _BadKey(min(unknown), "in [hints] is not a page of [pages]")
    if description.pages and not (settings.ports or settings.port_options):
        raise _BadKey("pages", "need a port: set ports or port_options")
    return description


def _request(key: str, text: str, is_counted: bool = False) -> Request:
    match = _REQUEST.fullmatch(text.strip())
    if match is None:
        raise _BadKey(key, 'must be a path, such as "/status", or "POST /path BODY"')
    body = (match["body"] or "").encode()
    return Request(match["method"] or "GET", match["path"], body, is_counted)


def _sources(figure: str, settings: Settings) -> tuple[Source, ...]:
    if figure not in CONVERTERS:
        raise _BadKey(figure, f"is an unknown key in [figures]: use {', '.join(CONVERTERS)}")
    texts = settings.figures[figure]
    if not texts:
        raise _BadKey(figure, 'is empty: write "PAGE: SELECTOR", or leave it out')
    sources = []
    for text in [texts] if isinstance(texts, str) else texts:
        page, _, selector = (part.strip() for part in text.partition(":"))
        if page not in settings.pages:
            pages = ", ".join(settings.pages) or "it has none"
            raise _BadKey(figure, f'must be "PAGE: SELECTOR", with a page of [pages] ({pages})')
        selector, unit = _split_unit(figure, selector)
        source = Source(page, _metric(selector), _json_path(selector), unit)
        if source.metric is None and source.json_path is None:
            raise _BadKey(figure, "is neither a Prometheus selector nor a JMESPath expression")
        sources.append(source)
    return tuple(sources)


def _split_unit(figure: str, text: str) -> tuple[str, float]:
    match = _WITH_UNIT.fullmatch(text)
    if match is None:
        return text, 1.0
    if match["unit"] not in _UNITS:
        raise _BadKey(figure, f"has an unknown unit: use {', '.join(_UNITS)}, or leave it out")
    return match["selector"], _UNITS[match["unit"]]


def _metric(text: str) -> Selector | None:
    try:
        return Selector.parse(text)
    except ValueError, PatternError:
        return None


def _json_path(text: str) -> ParsedResult | None:
    try:
        return jmespath.compile(text)
    except JMESPathError, RecursionError:
        return None


def _pattern(key: str, text: str) -> UserPattern:
    if key not in _LOG_KEYS:
        raise _BadKey(key, f"is an unknown key in [log]: use {', '.join(_LOG_KEYS)}")
    try:
        pattern = UserPattern(text)
    except PatternError as error:
        raise _BadKey(key, f"is not a valid regular expression: {error}") from None
    if unknown := pattern.group_names.difference(_LOG_GROUPS):
        raise _BadKey(key, f"has an unknown group {min(unknown)}: use {', '.join(_LOG_GROUPS)}")
    return pattern


def _check_start(description: Description, directory: Path) -> None:
    settings = description.settings
    if settings.nodes is None:
        raise _BadKey("start", "needs nodes, the number of nodes that it starts")
    commands = ("start", settings.start, settings.first), ("client", settings.client, 0)
    for key, command, number in commands:
        if not command:
            continue
        if problem := command_problem(command.replace(NODE_NUMBER, str(number)), directory):
            raise _BadKey(key, problem)
    _check_log_names_nodes(description)


def _check_attach(description: Description) -> None:
    if description.settings.client and not description.settings.start:
        raise _BadKey("client", "requires start: kvtop puts no load on nodes that it finds")
    if description.log and not description.log_file:
        raise _BadKey("log", "needs a file: kvtop sees the output only of nodes that it starts")
    _check_log_names_nodes(description)


def _check_log_names_nodes(description: Description) -> None:
    if description.log_file:
        is_shared = description.settings.nodes != 1 and NODE_NUMBER not in description.log_file
    else:
        is_shared = description.has_launcher
    for key, pattern in description.log.items():
        if is_shared and "node" not in pattern.group_names:
            raise _BadKey(key, "needs a group (?P<node>...), because all nodes share one log")
