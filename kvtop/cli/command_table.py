"""The subcommands, and the texts of ``kvtop --help`` and ``kvtop --version``.

This module imports no library, so that those two answer as soon as Python has started.
"""

from kvtop import __version__


class Subcommand:
    """A subcommand of ``kvtop``, whose module is imported on demand.

    The module defines ``add_arguments(parser)`` and ``run(arguments) -> exit code``. If it also
    defines ``TAKES_COMMAND``, everything after ``--`` is passed as ``arguments.command``. With
    ``TAKES_TARGET``, it takes a running program as its target. record and top have no
    ``run``: `targets.from_perf_command` translates them into options of ``kvtop``.
    """

    def __init__(self, module: str, summary: str, profiles: bool = False) -> None:
        self.module = module
        self.summary = summary
        self.profiles = profiles
        """Whether the subcommand's ``run`` must yield the CPU to a profiled target."""


COMMANDS = {
    "record": Subcommand("record", "save a run to a file"),
    "stat": Subcommand("stat.command", "count a command's events, like perf stat"),
    "top": Subcommand("top", "show the machine or a process live, like perf top"),
    "dump": Subcommand("dump.command", "print every thread's stack"),
    "watch": Subcommand("watch.command", "record continuously, and save incidents", profiles=True),
    "flame": Subcommand("flame", "write a profile as SVG, folded stacks, speedscope or pprof"),
    "report": Subcommand("report", "write a report as HTML or Markdown"),
    "diff": Subcommand("diff.command", "compare two runs"),
    "doctor": Subcommand("doctor.command", "check that this machine can profile"),
    "kv": Subcommand("store.kv", "read and write the demo store"),
    "bench": Subcommand("store.bench.command", "benchmark the demo store"),
    "completion": Subcommand("completion", "print a completion script for bash, zsh or fish"),
}
PERF_COMMANDS = ("record", "top")
"""The subcommands that only translate perf's options into those of ``kvtop``."""
PROGRAMS = {
    "raft_server": Subcommand("store.server", "run nodes of the Raft store"),
    "kv_stress_test": Subcommand("store.stress", "put load on the store"),
    "simple_stress_test": Subcommand("store.simple_stress", "put load on the CPU only"),
}
"""The programs that are installed beside kvtop. They are not subcommands: ``kvtop raft_server``
attaches to the running process."""
FILE = "FILE"
"""The placeholder that stands for ``kvtop FILE`` among command names, as in ``kvtop help FILE``."""
ENTRY_POINTS = {
    **COMMANDS,
    **PROGRAMS,
    FILE: Subcommand("open_file.command", "open a file"),
}
COMMAND_LINES = "\n".join(f"  {name:<12}{entry.summary}" for name, entry in COMMANDS.items())
SUMMARY = "Find out why a Linux program is slow."
SHORT_HELP = f"""\
{SUMMARY}
usage: kvtop                   run the demo: a Raft store under load
       kvtop --attach TARGET   profile a running PID, name or :PORT
       kvtop -- COMMAND        start a command and profile it
       kvtop etcd              watch a cluster: etcd, Consul, Vault or your own
       kvtop -a                profile the whole machine
       kvtop FILE              open a recording or perf.data
Add --once or --json for a printed report, and --duration SECONDS for a limit.

commands:
{COMMAND_LINES}
More: kvtop help COMMAND, kvtop help FILE, or kvtop help all for every option.
"""
"""The output of ``kvtop --help``. It must fit on an 80x24 screen with the next prompt."""
VERSION = f"kvtop {__version__}"
