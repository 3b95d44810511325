"""Parses a command line to find out which program and script a process runs."""

from __future__ import annotations

import re
from collections.abc import Sequence

from msgspec import Struct

from kvtop.linux.procfs import MAX_COMM_LENGTH

SHELLS = frozenset(("sh", "ash", "bash", "dash", "zsh", "ksh", "fish", "csh", "tcsh"))


class Syntax(Struct, frozen=True):
    """The options of an interpreter that decide which argument is its script."""

    inline: str
    """A regex for the options that are followed by code instead of a script."""
    with_value: tuple[str, ...] = ()
    """The options whose value is the next argument."""


_NODE = Syntax("-[ep]|-pe|--eval|--print", ("-r", "--require", "--import", "--loader"))
_PYTHON = Syntax("-[A-Za-z]*c", ("-X", "-W"))
_SHELL = Syntax("-[A-Za-z]*[cs][A-Za-z]{0,8}", ("-o", "-O", "--rcfile", "--init-file"))
_INTERPRETERS = {
    **dict.fromkeys(SHELLS, _SHELL),
    "python": _PYTHON,
    "pypy": _PYTHON,
    "node": _NODE,
    "nodejs": _NODE,
    "java": Syntax("", ("-cp", "-classpath", "--class-path", "-p", "--module-path", "--add-opens",
                         "--add-exports", "--add-modules")),
    "ruby": Syntax("-[a-z]{0,8}e", ("-I", "-r", "-C")),
    "perl": Syntax("-[a-z0-9]*[eE]", ("-I",)),
    "php": Syntax("-r", ("-d", "-c", "-S", "-t")),
}  # fmt: skip
_VERSION = re.compile(r"(?<=[a-z])\d[\d.]{0,8}[dmt]?$")
APPLICATION = re.compile(r"\[?([A-Za-z_][\w.]*+:[A-Za-z_]\w*+)(?:\(\))?\]?")
"""Matches MODULE:OBJECT, the argument that tells an application server what to load."""
_DESCRIPTOR = re.compile(r"/dev/stdin|/(dev|proc/\w+)/fd/\d+")
"""Matches paths of file descriptors, such as /dev/stdin, which give a script no useful name."""
_MAX_ARGUMENTS = 256
"""The most command-line arguments to examine. Even Java names its main class within this many."""


class Invocation(Struct, frozen=True):
    """The program and script that a process runs. All strings are untrusted."""

    program: str
    is_interpreter: bool = False
    script: str = ""
    """The base name of the script, module or class that the interpreter runs."""
    code: str = ""
    """The code that is given in place of a script, as with ``sh -c``."""
    name: str = ""
    """The display name, such as "nginx", "python3 export.py" or "gunicorn shop:app"."""

    @property
    def aliases(self) -> set[str]:
        """The names that select this program, such as "python", "export.py" or "export"."""
        programs = self.program, _VERSION.sub("", self.program), self.program.partition(".")[0]
        scripts = self.script, self.script.rpartition(".")[0]
        words = (word for word in self.name.split() if not word.startswith("-"))
        return {self.name, *programs, *scripts, *words} - {""}

    @property
    def application_module(self) -> str:
        """The module that an application server loads: "shop" for "gunicorn shop:app"; or ""."""
        return _application(self.name.split()).partition(":")[0]

    @property
    def is_shell(self) -> bool:
        """Whether the program is a shell."""
        return self.program in SHELLS

    @property
    def is_interactive_shell(self) -> bool:
        """Whether the program is a shell that reads its commands from the user."""
        return self.is_shell and not (self.script or self.code)


def interpreter_syntax(program: str) -> Syntax | None:
    """Return the syntax of a program such as python3.15, or None if it is no interpreter."""
    return _INTERPRETERS.get(_VERSION.sub("", program))


def parse_invocation(comm: str, command: Sequence[str]) -> Invocation:
    """Return the program and script that a process runs, given its name and command line.

    The command line may be a custom process title.
    """
    words = list(command[:_MAX_ARGUMENTS])
    if words and " " not in _file_name(words[0]) and _is_named(comm, words[0]):
        # A real path, unlike a title, has no spaces in its last component.
        program = _file_name(words[0])
    else:
        words[:1] = "".join(words[:1]).split()[:_MAX_ARGUMENTS]
        program = _file_name(words[0]).lstrip("-").rstrip(":") if words else ""
    program = program or comm
    syntax = interpreter_syntax(program)
    if syntax is None:
        in_title = [word for word in words[1:] if word.startswith("[")]
        return Invocation(program, name=_join(program, _application(in_title)))
    previous = ""
    for index, word in enumerate(words[1:], start=1):
        if previous and re.fullmatch(syntax.inline, previous):
            return Invocation(program, True, code=word, name=f"{program} {previous}")
        if not word.startswith("-") and previous not in syntax.with_value:
            if _DESCRIPTOR.fullmatch(word):
                return Invocation(program, True, code=word, name=program)
            script = _file_name(word)
            if previous == "-m":
                name = f"{program} -m {script}"
            else:
                # The kernel names a process after the script if that was started through "#!".
                name = script if _is_named(comm, script) else f"{program} {script}"
            name = _join(name, _application(words[index + 1 :]))
            return Invocation(program, True, script, name=name)
        previous = word
    return Invocation(program, True, name=program)


def _is_named(comm: str, path: str) -> bool:
    return _file_name(path)[:MAX_COMM_LENGTH] == comm


def _file_name(path: str) -> str:
    return path.rstrip("/").rpartition("/")[2]


def _application(words: Sequence[str]) -> str:
    return next((match[1] for word in words if (match := APPLICATION.fullmatch(word))), "")


def _join(name: str, application: str) -> str:
    return f"{name} {application}" if application else name
