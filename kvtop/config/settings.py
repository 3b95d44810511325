"""Options of a run: ``load`` merges flags, environment, the user's TOML file and defaults, in this
order, into one frozen `Config`. ``add_options`` tells argparse the flags."""

from __future__ import annotations

import os
from argparse import Action, ArgumentParser, Namespace
from collections.abc import Collection, Mapping
from dataclasses import field
from pathlib import Path
from typing import Any

from kvtop.config.options import DEFAULT_LOG, GROUPS, OPTIONS, Option
from kvtop.config.values import Address
from kvtop.linux.output_files import prepare_data_directory
from kvtop.util import redact
from kvtop.util.immutable import immutable

_TARGETS = ("attach", "attach_name", "cgroup", "container", "unit", "all", "pick", "endpoints")
"""Options that say what to profile."""
_OPTIONS_OF_BUILT_IN_STORES = "nodes", "clients", "mix", "value_size", "keys", "rate"
_FILES_OF_STORE = "node[0-9]*", "cluster-id", "etcd-cluster.json"
"""Glob patterns for everything that the built-in stores open in their data directory."""


class UsageError(Exception):
    """Bad input: one sentence with the remedy, for stderr and exit code 2."""


class NoTargetError(UsageError):
    """What is to be profiled does not run now, or not for this user."""


DEFAULT_RATE = 1_000
"""The cluster, its clients and kvtop then use about one CPU in all."""
DEFAULT_RATE_ON_ONE_CPU = 200
"""They use about half a CPU even at 100 ops/s, so half the rate would leave no room."""


def default_rate() -> int:
    """Return a load, in operations per second, that leaves CPU time for other programs."""
    return DEFAULT_RATE if len(os.sched_getaffinity(0)) > 1 else DEFAULT_RATE_ON_ONE_CPU


@immutable
class Config:
    """Every option of a run; times in seconds, sizes in bytes, rates per second."""

    attach: tuple[int, ...] = ()
    attach_name: str = ""
    cgroup: str = ""
    container: str = ""
    unit: str = ""
    all: bool = False
    pick: bool = False
    command: tuple[str, ...] = ()
    command_log: Path | None = None
    endpoints: tuple[tuple[str, int], ...] = ()
    otlp: int | None = None
    ssh: tuple[Address, ...] = ()
    """Machines on which the targets run; empty for this one."""
    ssh_command: tuple[str, ...] = ("ssh",)
    ssh_sudo: bool = False
    cluster: str = "raft"
    nodes: int = 3
    clients: int = 8
    mix: tuple[int, int] = (50, 50)
    value_size: int = 256
    keys: int = 10_000
    rate: int = field(default_factory=default_rate)
    dir: Path | None = None
    frequency: int = 99
    event: str | None = None
    period: int = 0
    """One sample every so many events (ns of a clock); 0 where the frequency decides."""
    delay: int = 0
    """Milliseconds before perf samples and counts."""
    call_graph: str = "auto"
    python_frames: str = "auto"
    duration: float | None = None
    no_stress: bool = False
    refresh: float = 1.0
    window: float = 30.0
    layers: Path | None = None
    output: Path = Path()
    theme: str = "auto"
    no_mouse: bool = False
    readonly: bool = False
    batch: bool = False
    json: bool = False
    once: bool = False
    explain: bool = False
    count: int | None = None
    record: Path | None = None
    no_redact: bool = False
    debug: Path | None = None

    @property
    def headless(self) -> bool:
        return self.batch or self.json or self.once

    @property
    def attaches(self) -> bool:
        """Whether the targets are other programs than kvtop's own cluster."""
        chosen = self.attach, self.attach_name, self.cgroup, self.container, self.unit
        return any((*chosen, self.all, self.command))


def load(flags: Namespace, environ: Mapping[str, str] = os.environ) -> Config:
    """Merge the four sources; UsageError names the source of a bad value."""
    command = tuple(getattr(flags, "command", None) or ())
    named = bool(command) or any(getattr(flags, name, None) is not None for name in _TARGETS)
    only_flags = _TARGETS if named else ()
    values = read_options(flags, [option.name for option in OPTIONS], environ, only_flags)
    if values.get("debug") == DEFAULT_LOG:
        values["debug"] = log_path(environ)
    if values.get("explain") and not (values.get("batch") or values.get("json")):
        values["once"] = True
    config = Config(**values, command=command)
    _check_targets(config)
    for option in OPTIONS:
        if getattr(flags, option.name, None) is None:
            continue
        flag = option.flags[-1]
        if named and option in (*GROUPS["cluster"], *GROUPS["stress"]):
            raise UsageError(f"{flag} is for a cluster that kvtop starts: leave it out.")
        if config.cluster.endswith(".toml") and option.name in _OPTIONS_OF_BUILT_IN_STORES:
            raise UsageError(f"{flag} has no effect on your own store: use {config.cluster}.")
    _check_directory(config.dir)
    if not config.output.is_dir():
        raise UsageError(f"--output {config.output}: there is no such directory.")
    return config


def read_options(
    flags: Namespace,
    names: Collection[str],
    environ: Mapping[str, str] = os.environ,
    only_flags: Collection[str] = (),
) -> dict[str, Any]:
    """The values of some options, as far as they are given; UsageError as `load`."""
    path = config_path(environ)
    from_file = _read_file(path)
    values: dict[str, Any] = {}
    for option in OPTIONS:
        if option.name not in names:
            continue
        flag = getattr(flags, option.name, None)
        variable = f"KVTOP_{option.name.upper()}"
        if flag is not None:
            values[option.name] = _parse(option, flag, option.flags[-1])
        elif option.name in only_flags:
            continue
        elif variable in environ:
            values[option.name] = _parse(option, environ[variable], variable)
        elif option.name in from_file:
            values[option.name] = _parse(option, from_file[option.name], f"{path}: {option.name}")
    return values


def _check_targets(config: Config) -> None:
    not_with_others = {"-- COMMAND": config.command, "--all": config.all, "--pick": config.pick}
    alone = [name for name, is_given in not_with_others.items() if is_given]
    given = [name for name in _TARGETS if getattr(config, name) and name not in ("all", "pick")]
    others = [f"--{name.replace('_', '-')}" for name in given]
    if alone and len(alone) + len(others) > 1:
        raise UsageError(f"{alone[0]} and {(*alone[1:], *others)[0]} exclude each other.")
    if config.endpoints and len(others) > 1:
        raise UsageError(f"--endpoints and {others[0]} exclude each other.")
    if config.command_log is not None and not config.command:
        raise UsageError("--command-log needs a command: kvtop --command-log FILE -- COMMAND.")
    if config.otlp is not None and not (config.command or config.attaches):
        raise UsageError("--otlp needs a program: kvtop --otlp -- COMMAND, or --attach PID.")
    if config.ssh:
        _check_remote(config)
    if config.pick and config.headless:
        raise UsageError("--pick needs the screen: name the processes with --attach PID.")


def _check_directory(path: Path | None) -> None:
    if path is None:
        return
    existing = next((parent for parent in (path, *path.parents) if os.path.lexists(parent)), Path())
    if not existing.is_dir():
        raise UsageError(f"--dir {path}: {existing} is not a directory.")
    if existing != path and not os.access(existing, os.W_OK | os.X_OK):
        raise UsageError(f"--dir {path}: it cannot be made, because {existing} cannot be written.")


def prepare_store_directory(path: Path) -> None:
    """Create the data directory of a cluster. Raises UsageError if root must not use it.

    The nodes open their files by path, so a directory that another user can change is refused
    before they start. Under sudo the data stays root's, like the nodes that write it.
    """
    try:
        prepare_data_directory(path, _FILES_OF_STORE, hand_over=False)
    except OSError as error:
        raise UsageError(f"--dir {path}: {error.strerror}.") from error


def _check_remote(config: Config) -> None:
    hosts = " or ".join(map(str, config.ssh))
    if config.command:
        raise UsageError(
            f"--ssh and -- COMMAND exclude each other: start it on {hosts}, then --attach-name it."
        )
    alone = ("pick", "endpoints", "otlp")
    for name, given in ((f"--{name}", getattr(config, name)) for name in alone):
        if given:
            raise UsageError(f"--ssh and {name} exclude each other.")
    if len(config.ssh) > 1 and config.attach:
        raise UsageError(
            "--attach PID works with one host, because PIDs differ: use --attach-name REGEX."
        )
    if not config.attaches:
        raise UsageError(
            f"--ssh needs a target on {hosts}, for example --attach PID, --attach-name REGEX or "
            "-a: a cluster is started on this machine only."
        )


def is_hidden(path: Path) -> bool:
    """Whether it lies in the home of another user, as after ``runuser -u nobody``."""
    return not os.access(path.parent, os.X_OK)


def _read_file(path: Path) -> dict[str, str]:
    try:
        text = path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        if is_hidden(path):
            return {}
        raise UsageError(f"cannot read {path}: {error.strerror}.") from error
    # Few users have such a file: nobody else waits 10 ms for the parser to load.
    import tomllib

    try:
        data = tomllib.loads(text.decode())
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise UsageError(f"{path} is not valid TOML: {error}.") from error
    known = {option.name for option in OPTIONS}
    for key in data:
        if key not in known:
            raise UsageError(f"{path}: there is no option {key!r}; kvtop --help lists them.")
    return {key: _as_text(value) for key, value in data.items()}


def _as_text(value: object) -> str:
    if isinstance(value, list):
        return ",".join(str(item) for item in value)
    return str(value)


def _parse(option: Option, text: str, source: str) -> Any:
    try:
        return option.parse(text)
    except ValueError as error:
        detail = str(error)
        if "invalid literal" in detail or "could not convert" in detail:
            detail = "must be a number"
        raise UsageError(f"{source} {redact.text(text)!r}: {detail}.") from None


def config_path(environ: Mapping[str, str]) -> Path:
    base = environ.get("XDG_CONFIG_HOME") or str(Path(environ.get("HOME", "/")) / ".config")
    return Path(base) / "kvtop" / "config.toml"


def log_path(environ: Mapping[str, str]) -> Path:
    state = environ.get("XDG_STATE_HOME") or str(Path(environ.get("HOME", "/")) / ".local/state")
    return Path(state) / "kvtop" / "debug.log"


class _Joined(Action):
    """A list with commas may come in parts: ``--attach 12 --attach 34``."""

    def __call__(
        self, parser: ArgumentParser, namespace: Namespace, values: Any, option: str | None = None
    ) -> None:
        parts = [values] if isinstance(values, str) else values
        before = getattr(namespace, self.dest, None)
        if parts:
            setattr(namespace, self.dest, ",".join(filter(None, (before, *parts))))


def add_options(parser: ArgumentParser, only: Collection[str] = ()) -> None:
    """Add every option to the parser, or some; values stay text until ``load`` checks them."""
    for heading, options in GROUPS.items():
        chosen = [option for option in options if not only or option.name in only]
        if not chosen:
            continue
        group = parser.add_argument_group(heading)
        for option in chosen:
            if option.name == "attach":
                group.add_argument(
                    "attach", nargs="*", action=_Joined, metavar="PID", help="as --attach PID"
                )
            takes: dict[str, Any] = {"metavar": option.metavar}
            if option.bare is not None:
                takes |= {"nargs": "?", "const": option.bare}
            elif "," in option.metavar:
                takes["action"] = _Joined
            elif not option.metavar:
                takes = {"action": "store_const", "const": "true"}
            group.add_argument(*option.flags, dest=option.name, help=option.help, **takes)
