"""Checks the documentation's command lines and TOML examples with kvtop's own parsers."""

from __future__ import annotations

import re
import shlex
import tomllib
from itertools import takewhile
from pathlib import Path

import pytest

from kvtop.cli.command_table import COMMANDS, FILE, PROGRAMS
from kvtop.cli.main import build_parser, command_parser
from kvtop.cli.targets import split_command
from kvtop.config.settings import OPTIONS, load
from tests.commands.test_completion import every_parser
from tests.docs.pages import (
    EXAMPLE_PID,
    ROOT,
    Block,
    blocks,
    english_pages,
    inline_commands,
    page_id,
    simple_commands,
)

BLOCKS = [block for page in english_pages() for block in blocks(page)]
SHELL_BLOCKS = [block for block in BLOCKS if block.is_shell]
TOML_BLOCKS = [block for block in BLOCKS if block.language == "toml"]
EXAMPLE_FILE = re.compile(r"-|.*\.kvtop|perf\.data|/var/lib/kvtop.*|clickhouse://.*")
EXAMPLE_TARGETS = (
    "nginx",
    "redis-server",
    "gunicorn",
    "postgres",
    "etcd",
    "consul",
    "vault",
    ":6379",
)
"""Any other first word must be a subcommand, so that a misspelled one is noticed."""


def block_id(block: Block) -> str:
    return block.location


def before_double_dash(words: list[str]) -> list[str]:
    return list(takewhile(lambda word: word != "--", words))


def parse_command_line(words: list[str]) -> None:
    """Parse a command line as kvtop would, and raise if it is invalid. Ignore other programs."""
    program, arguments = Path(words[0]).name, words[1:]
    if program in PROGRAMS:
        parse_subcommand(program, arguments)
    elif program != "kvtop":
        return
    elif arguments and EXAMPLE_FILE.fullmatch(arguments[0]):
        parse_subcommand(FILE, arguments)
    elif not arguments or re.match("-|[0-9]+$", arguments[0]) or arguments[0] in EXAMPLE_TARGETS:
        parse_dashboard_options(arguments)
    elif arguments[0] in ("record", "stat"):  # What follows "--" is the program to start.
        parse_subcommand(arguments[0], before_double_dash(arguments[1:]))
    else:
        parse_subcommand(arguments[0], arguments[1:])


def parse_subcommand(name: str, arguments: list[str]) -> None:
    assert name in (*COMMANDS, *PROGRAMS, FILE), f"there is no command {name}"
    try:
        command_parser(name).parse_args(arguments)
    except SystemExit as exit_request:
        assert not exit_request.code  # --help exits with 0.


def parse_dashboard_options(arguments: list[str]) -> None:
    options, command = split_command(arguments)
    if {"--help", "--version"} & set(options):
        return
    parsed = build_parser().parse_args(options)
    parsed.command = command
    load(parsed, environ={})


@pytest.mark.parametrize("block", SHELL_BLOCKS, ids=block_id)
def test_commands_in_code_blocks_are_valid(block: Block) -> None:
    for words in simple_commands(block):
        parse_command_line(words)


def test_commands_are_extracted_from_pipelines_and_lists() -> None:
    script = (
        "A=1 kvtop --json 2> /dev/null | head -3 && sudo kvtop \\\n  --once > out  # why\n"
        "kvtop --attach $(pidof redis-server)\n"
    )

    commands = simple_commands(Block(ROOT / "README.md", 1, "sh", script))

    assert list(commands) == [
        ["kvtop", "--json"],
        ["head", "-3"],
        ["kvtop", "--once"],
        ["kvtop", "--attach", EXAMPLE_PID],
    ]


@pytest.mark.parametrize(
    ("command", "error"),
    [("kvtop --no-such", "no-such"), ("kvtop fly", "fly"), ("kvtop --nodes 2", "odd")],
)
def test_invalid_commands_are_detected(command: str, error: str) -> None:
    with pytest.raises(Exception, match=error):
        parse_command_line(command.split())


@pytest.mark.parametrize("page", english_pages(), ids=page_id)
def test_inline_commands_use_existing_subcommands_and_options(page: Path) -> None:
    known_flags = {flag for parser in every_parser() for flag in parser._option_string_actions}
    for command in inline_commands(page):
        arguments = before_double_dash(shlex.split(command.replace("…", ""), comments=True))[1:]
        if arguments and re.fullmatch("[a-z][a-z-]*", arguments[0]):
            assert arguments[0] in (*COMMANDS, *EXAMPLE_TARGETS, "help"), command
        flags = {word.partition("=")[0] for word in arguments if re.match("-.", word)}
        assert flags <= known_flags, command


@pytest.mark.parametrize("block", TOML_BLOCKS, ids=block_id)
def test_toml_examples_are_well_formed(block: Block) -> None:
    assert tomllib.loads(block.text)


@pytest.mark.parametrize(
    "block", [block for block in TOML_BLOCKS if "config.toml" in block.text], ids=block_id
)
def test_example_configuration_loads(block: Block, tmp_path: Path) -> None:
    (tmp_path / "kvtop").mkdir()
    (tmp_path / "kvtop" / "config.toml").write_text(block.text)
    arguments = build_parser().parse_args([])
    arguments.command = ()

    load(arguments, environ={"XDG_CONFIG_HOME": str(tmp_path)})

    assert set(tomllib.loads(block.text)) <= {option.name for option in OPTIONS}


def test_every_skipped_block_gives_a_reason() -> None:
    for block in SHELL_BLOCKS:
        if block.directive:
            assert block.is_background or block.skip_reason, block.location
