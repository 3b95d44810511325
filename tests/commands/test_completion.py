"""The completion scripts, tested in real shells."""

from __future__ import annotations

import argparse
import os
import pty
import select
import shlex
import subprocess
import time
from pathlib import Path

import pytest

from kvtop.cli.command_table import COMMANDS, FILE
from kvtop.cli.main import build_parser, command_parser
from kvtop.commands.completion import SHELLS, script
from kvtop.config.options import THEMES
from tests.collectors.helpers import kvtop
from tests.environment import needs_tool

_ZSH = """\
fpath=({folder} $fpath)
autoload -U compinit && compinit -u -D
zstyle ':completion:*' list-prompt ''
LISTMAX=10000
PS1='ready> '
"""


def every_parser() -> list[argparse.ArgumentParser]:
    """Return the main parser and those of all commands and nested commands."""
    parsers = [build_parser(), command_parser(FILE), *map(command_parser, COMMANDS)]
    for parser in parsers:
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                parsers += action.choices.values()
    return parsers


def run(shell: str, *argv: str, cwd: Path) -> str:
    result = subprocess.run(
        [shell, *argv], capture_output=True, text=True, timeout=30, cwd=cwd, check=True
    )
    assert result.stderr == ""
    return result.stdout


def in_bash(line: str, cwd: Path) -> list[str]:
    words = line.split(" ")
    commands = (
        f"{script('bash')}\nCOMP_WORDS=({shlex.join(words)}); COMP_CWORD={len(words) - 1}\n"
        'compopt() { :; }; _shtab_kvtop; printf "%s\\n" "${COMPREPLY[@]}"'
    )
    return run("bash", "--norc", "-c", commands, cwd=cwd).split()


def in_fish(line: str, cwd: Path) -> list[str]:
    (cwd / "kvtop.fish").write_text(script("fish"))
    out = run("fish", "--no-config", "-c", f"source kvtop.fish; complete -C '{line}'", cwd=cwd)
    (cwd / "kvtop.fish").unlink()
    return [row.split("\t")[0] for row in out.splitlines()]


def in_zsh(line: str, cwd: Path) -> list[str]:
    """Type the line and Tab into an interactive zsh; return the candidates."""
    (cwd / "zsh").mkdir(exist_ok=True)
    (cwd / "zsh/_kvtop").write_text(script("zsh"))
    (cwd / "zsh/.zshrc").write_text(_ZSH.format(folder=cwd / "zsh"))
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(cwd)
        environ = {**os.environ, "ZDOTDIR": str(cwd / "zsh"), "TERM": "dumb", "COLUMNS": "200"}
        os.execvpe("zsh", ["zsh", "-i"], environ)
    try:
        _read_until(terminal, "ready> ")
        os.write(terminal, f"{line}\t\t".encode())
        # zsh redraws the prompt after the list of candidates.
        shown = _read_until(terminal, "ready> ")
    finally:
        os.kill(pid, 9)
        os.waitpid(pid, 0)
        os.close(terminal)
    return shown.replace("\x07", "").split()


def _read_until(terminal: int, text: str) -> str:
    seen, end = "", time.monotonic() + 20
    while text not in seen:
        assert time.monotonic() < end, seen
        if select.select([terminal], [], [], 0.2)[0]:
            seen += os.read(terminal, 65536).decode(errors="replace")
    return seen


COMPLETERS = {"bash": in_bash, "zsh": in_zsh, "fish": in_fish}


@pytest.mark.live
@pytest.mark.parametrize(
    "shell", [pytest.param(name, marks=needs_tool(name)) for name in COMPLETERS]
)
def test_a_shell_completes_commands_options_values_and_files(shell: str, tmp_path: Path) -> None:
    complete = COMPLETERS[shell]
    for name in ("a.data", "a.svg"):
        (tmp_path / name).touch()
    assert {"flame", "record", "kv", "top"} <= set(complete("kvtop ", tmp_path))
    assert {"--nodes", "--no-mouse", "--no-stress"} <= set(complete("kvtop --no", tmp_path))
    assert set(THEMES) <= set(complete("kvtop --readonly --theme ", tmp_path))
    assert {"samples", "period"} <= set(complete("kvtop flame --weight ", tmp_path))
    files = " ".join(complete("kvtop flame --inverted ./a", tmp_path))
    assert "a.data" in files and "a.svg" in files
    assert {"get", "put", "scan"} <= set(complete("kvtop kv ", tmp_path))
    assert {"--deadline", "--limit"} <= set(complete("kvtop kv scan --", tmp_path))
    assert {"bash", "zsh", "fish"} <= set(complete("kvtop completion ", tmp_path))
    assert "flame" not in complete("kvtop kv ", tmp_path)
    assert "--nodes" not in complete("kvtop flame --", tmp_path)


@pytest.mark.parametrize("shell", SHELLS)
def test_every_command_and_option_is_in_the_script(shell: str) -> None:
    text = script(shell)
    for parser in every_parser():
        assert parser.prog.removesuffix(FILE).split()[-1] in text
        for option in parser._actions:
            if option.option_strings:
                long = option.option_strings[-1]
                assert (f"-l {long[2:]}" if shell == "fish" else long) in text


@pytest.mark.live
def test_the_command_prints_the_script() -> None:
    assert kvtop("completion", "fish").stdout == script("fish")
    assert kvtop("completion", "tcsh").returncode == 2
