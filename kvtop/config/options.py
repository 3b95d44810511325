"""The one table of options: the command line, the environment's names (``KVTOP_`` + name in
capitals) and the keys of the user's file come from it. The defaults are in ``settings.Config``.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvtop.config import values as value
from kvtop.util.immutable import immutable

THEMES = {
    "auto": "kvtop-dark",
    "dark": "kvtop-dark",
    "light": "kvtop-light",
    "ansi": "ansi-dark",
    "ansi-light": "ansi-light",
    "mono": "ansi-dark",
    "catppuccin": "catppuccin-mocha",
    "dracula": "dracula",
    "gruvbox": "gruvbox",
    "monokai": "monokai",
    "nord": "nord",
    "solarized": "solarized-dark",
    "solarized-light": "solarized-light",
    "tokyo-night": "tokyo-night",
}
"""Name of a theme -> Textual's name; for "auto" NO_COLOR decides."""
DEFAULT_LOG = Path("auto")


@immutable
class Option:
    """One row of the option table; ``bare`` is the value of a flag that came without one."""

    name: str
    parse: Callable[[str], Any]
    metavar: str
    help: str
    short: str = ""
    choices: tuple[str, ...] = ()
    bare: str | None = None

    @property
    def flags(self) -> tuple[str, ...]:
        long = f"--{self.name.replace('_', '-')}"
        return (self.short, long) if self.short else (long,)


GROUPS: dict[str, tuple[Option, ...]] = {
    "target": (
        Option("attach", value.pids, "PID[,PID]", "profile running processes instead of a cluster",
            short="-p"),
        Option("attach_name", value.regex, "REGEX",
            "profile processes whose name, or else command line, matches"),
        Option("cgroup", value.name, "PATH", "profile the processes of a control group"),
        Option("container", value.name, "ID",
            "profile the processes of a container, by ID or name"),
        Option("unit", value.name, "NAME", "profile the processes of a systemd unit"),
        Option("all", value.switch, "", "profile the whole machine", short="-a"),
        Option("pick", value.switch, "", "choose processes from a list first"),
        Option("command_log", Path, "FILE", "append the output of -- COMMAND to this file"),
        Option("endpoints", value.endpoints, "HOST:PORT,...",
            "watch a running cluster of etcd or kvtop"),
        Option("otlp", value.integer(1024, 65535), "PORT",
            "explain slow requests by OpenTelemetry spans sent to this port (4318)", bare="4318"),
        Option("ssh", value.hosts, "[USER@]HOST[:PORT],...",
            "profile on other machines, which need perf and Python 3.11"),
        Option("ssh_command", value.words, "COMMAND", "ssh command with its options (ssh)"),
        Option("ssh_sudo", value.switch, "", "use sudo there, without a password"),
    ),
    "cluster": (
        Option("cluster", value.cluster, "KIND",
            "store to start: raft, etcd, or a FILE.toml that describes your own (raft)",
            choices=("raft", "etcd")),
        Option("nodes", value.odd_nodes, "N", "number of nodes (3)"),
        Option("dir", Path, "DIR", "data of the nodes (a temporary directory)"),
        Option("no_stress", value.switch, "", "start no stress clients"),
    ),
    "stress": (
        Option("clients", value.integer(1, 1024), "N", "concurrent stress clients (8)"),
        Option("mix", value.mix, "READ:WRITE", "shares of reads and writes (50:50)"),
        Option("value_size", value.integer(1, 1 << 20), "BYTES", "size of a value (256)"),
        Option("keys", value.integer(1, 100_000_000), "N", "number of different keys (10000)"),
        Option("rate", value.integer(0, 10_000_000), "OPS",
            "operations per second; 0: no limit (1000; 200 on one CPU)"),
    ),
    "profile": (
        Option("frequency", value.integer(1, 10_000), "HZ",
            "samples per second and CPU (99; kvtop watch: 19)", short="-F"),
        Option("event", str, "EVENT",
            "events to sample, from perf list: a, a,b or {a,b} (cycles or cpu-clock)", short="-e"),
        Option("period", value.integer(1, 1 << 62), "N", "one sample every N events, instead of -F",
            short="-c"),
        Option("delay", value.integer(1, 3_600_000), "MS",
            "start sampling and counting after MS milliseconds", short="-D"),
        Option("call_graph", value.call_graph, "MODE", "auto, fp, dwarf, dwarf,BYTES or lbr (auto)",
            choices=value.CALL_GRAPHS),
        Option("python_frames", value.choice("auto", "jit", "off"), "MODE",
            "auto, jit or off: run the cluster under -X perf_jit (auto)",
            choices=("auto", "jit", "off")),
        Option("readonly", value.switch, "",
            "never signal or pause a target: no Java thread dumps, no fault keys"),
        Option("window", value.number(1, 600), "SECONDS", "length of the profile window (30)"),
        Option("layers", Path, "FILE", "layer rules for your code (~/.config/kvtop/layers.toml)"),
        Option("output", Path, "DIR", "existing directory for saved files (the current one)"),
    ),
    "screen": (
        Option("refresh", value.number(0.1, 10), "SECONDS", "time between two refreshes (1)"),
        Option("theme", value.choice(*THEMES), "NAME",
            "colours: dark, light, ansi, mono, nord ... (auto)", choices=tuple(THEMES)),
        Option("no_mouse", value.switch, "", "let the terminal select text with the mouse"),
        Option("duration", value.number(0.1, 1e7), "SECONDS", "quit after this time"),
    ),
    "output": (
        Option("batch", value.switch, "", "no screen: print tables to standard output"),
        Option("json", value.switch, "", "no screen: print one JSON object a line"),
        Option("once", value.switch, "",
            "no screen: print one report after --duration seconds (12)"),
        Option("explain", value.switch, "",
            "no screen: also print each diagnosis rule's measurements and thresholds"),
        Option("count", value.integer(1, 10_000_000), "N",
            "with --batch or --json: reports to print", short="-n"),
        Option("record", value.recording, "FILE", "record the run to a file, for kvtop replay",
            short="-o"),
        Option("no_redact", value.switch, "",
            "keep secrets in command lines and URLs, and literals in SQL"),
        Option("debug", Path, "FILE",
            "debug log, without profile data (~/.local/state/kvtop/debug.log)",
            bare=str(DEFAULT_LOG)),
    ),
}  # fmt: skip
"""Heading in the help -> its options."""
OPTIONS = tuple(option for options in GROUPS.values() for option in options)
