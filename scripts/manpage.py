"""Generate the man page from the parsers, and write it to docs/kvtop.1.

Run ``make docs`` after changing an option or a key; a test fails while the page is
out of date. It is not generated where kvtop is installed, because argparse-manpage has no wheel.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import patch

from argparse_manpage.manpage import Manpage

from kvtop import __version__
from kvtop.cli.command_table import PROGRAMS, SUMMARY
from kvtop.cli.main import TARGETS_HELP, build_parser_with_commands, command_parser
from kvtop.widgets.keys import KEYS

MAN_PAGE = Path(__file__).parents[1] / "docs" / "kvtop.1"
_OVERVIEW = f"""\
kvtop samples a program with perf(1) and shows live where its time goes, with Python, C and kernel
frames in one stack, and diagnoses why it is slow. Give it the PID, name or port of a running
program, or a program to start. Without a target, it starts a three-node Raft key-value cluster with
stress clients and profiles that.

{TARGETS_HELP}
Anything that could not be measured is shown as missing, with the reason.
"""
_SYNOPSIS = r""".B kvtop
[\fIOPTION\fR]... [\fIPID\fR | \fINAME\fR | [\fIHOST\fR]:\fIPORT\fR | \fIFILE\fR]
.br
.B kvtop
[\fIOPTION\fR]... \fB\-\-\fR \fIPROGRAM\fR [\fIARG\fR]...
.br
.B kvtop
\fICOMMAND\fR [\fIOPTION\fR]..."""
_ENVIRONMENT = (
    ("KVTOP_OPTION", "Sets any option: KVTOP_CLIENTS=16 is --clients 16. The command line wins."),
    ("KVTOP_TARGET", "The nodes that kvtop kv and kv_stress_test connect to, as HOST:PORT,..."),
    ("KVTOP_SECRET", "The shared secret of a cluster. It is required across several hosts."),
    ("KVTOP_RESP_PASSWORD", "The password for the RESP port of raft_server."),
    ("KVTOP_CLICKHOUSE_USER", "The user for clickhouse:// URLs."),
    ("KVTOP_CLICKHOUSE_PASSWORD", "That user's password."),
    ("KVTOP_CLICKHOUSE_PASSWORD_FILE", "A file whose first line is that password."),
    ("ESCDELAY", "Milliseconds to wait for the rest of an escape sequence (default: 25)."),
    ("NO_COLOR", "Disables color, unless --theme is given."),
    ("XDG_CONFIG_HOME, XDG_STATE_HOME", "Override the directories of the files below."),
)
_FILES = (
    (
        "~/.config/kvtop/config.toml",
        "Options, such as clients = 16. The environment and the command line override them.",
    ),
    ("~/.local/state/kvtop/debug.log", "The default file of --debug."),
)
_EXIT_STATUS = (
    ("0", "Success."),
    ("1", "A failure at run time, or a failed condition of kvtop diff."),
    ("2", "Bad usage, a target that cannot be profiled, or an inconclusive kvtop diff."),
    ("128+N", "Terminated by signal N."),
)
_SEE_ALSO = ".BR perf (1),\n.BR perf\\-record (1),\n.BR perf\\-stat (1)"
_LITERAL_CHARACTERS = str.maketrans({"'": r"\(aq", "`": r"\(ga", "^": r"\(ha", "~": r"\(ti"})
"""groff would typeset these as quotes and accents, which breaks commands copied from the page."""


# argparse would wrap for this terminal, and differently in each Python. That is left to man.
@patch.dict(os.environ, COLUMNS="10000")
def man_page() -> str:
    """Return the roff source of kvtop(1)."""
    parser = build_parser_with_commands()
    parser.description, parser.epilog = _OVERVIEW, None
    page = Manpage(parser, format="single-commands-section")
    page.description = SUMMARY[0].lower() + SUMMARY[1:].removesuffix(".")
    page.source, page.manual = f"raft-kvtop {__version__}", "User Commands"
    page.date = ""  # Otherwise the page would change every day.
    sections = {
        "synopsis": _SYNOPSIS,
        "programs of the store": "\n".join(map(_program_section, PROGRAMS)),
        "keys": _definition_list((key.label, key.text) for key in KEYS),
        "environment": _definition_list(_ENVIRONMENT),
        "files": _definition_list(_FILES),
        "exit status": _definition_list(_EXIT_STATUS),
        "see also": _SEE_ALSO,
    }
    for heading, content in sections.items():
        page.add_section(heading, "=", content)
    return str(page).translate(_LITERAL_CHARACTERS)


def _program_section(name: str) -> str:
    parser = command_parser(name)
    options = [
        (
            f"{', '.join(action.option_strings)} {action.metavar or ''}".rstrip(),
            (action.help or "") % vars(action),
        )
        for action in parser._actions
        if action.dest != "help"
    ]
    return f".SS {name}\n{parser.description}\n{_definition_list(options)}"


def _definition_list(entries: Iterable[tuple[str, str]]) -> str:
    source = "\n".join(f".TP\n\\fB{term}\\fR\n{text}" for term, text in entries)
    return source.replace("-", r"\-")


if __name__ == "__main__":
    MAN_PAGE.write_text(man_page(), encoding="utf-8")
