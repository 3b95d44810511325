"""Reads from a command line which package it starts, and which code it asks that package to run.

The result is only a set of names. `kvtop.model.profile.application` believes a name once a function
of that package has been seen in the process.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cached_property, lru_cache
from itertools import dropwhile, pairwise

from msgspec import Struct

from kvtop.model.profile.languages import NO_LANGUAGE, language_of_file, language_run_by
from kvtop.model.profile.languages.javascript import JAVASCRIPT
from kvtop.model.profile.languages.php import PHP
from kvtop.model.profile.languages.python import PYTHON
from kvtop.model.profile.languages.ruby import RUBY

_INTERPRETER_OPTIONS_WITH_VALUE = "-X", "-W", "-r", "--require", "--import", "--loader", "-d"
APPLICATION_OPTIONS = "-A", "--app", "--module", "--wsgi", "--pyargs"
"""The options with which Celery, Flask, uWSGI and pytest are given a module."""
_MODULE = re.compile(r"(?P<package>\w+)(\.\w+)*(?P<attribute>:[A-Za-z_][\w.]*(\(.*)?)?")
"""Matches a module, or an object reference such as ``shop.wsgi:app``."""
_INSTALLED_SCRIPT = re.compile(r"((.*/)?(\.bin|vendor/bin)|/usr(/local)?/bin)/[^/]+")


class LaunchCommand(Struct, frozen=True, dict=True):
    """The names in a command line."""

    program: str = ""
    """The name of the script, or of the package that the script or the ``-m`` module is in."""
    is_installed_script: bool = False
    """Whether the script is in a directory in which a package manager puts its launchers."""
    applications: frozenset[str] = frozenset()
    """The Python packages that an option such as ``--app`` names."""
    references: frozenset[str] = frozenset()
    """The Python packages that an argument such as ``shop.wsgi:app`` names."""
    operands: frozenset[str] = frozenset()
    """The base names of the arguments that are neither options nor follow one."""

    def starts(self, package: str) -> bool:
        """Return whether the program has the name of a package: ``yt-dlp`` starts ``yt_dlp``."""
        names = [package, _base_name(package)] if self.is_installed_script else [package]
        return bool(self.program) and _letters(self.program) in map(_letters, names)

    @cached_property
    def modules(self) -> frozenset[str]:
        """The Python packages that the operands name, if they are modules."""
        matches = map(_MODULE.fullmatch, self.operands)
        return frozenset(match["package"] for match in matches if match)


@lru_cache(maxsize=1024)
def launch_command(command: str) -> LaunchCommand:
    """Parse a `Target.command`, which may also be a title: ``gunicorn: worker [shop:app]``."""
    words = [word.strip("[]'\"").removesuffix(":") for word in command.split()]
    words = list(dropwhile(lambda word: _base_name(word) == "env" or "=" in word, words))
    if words and language_run_by(_base_name(words[0])) is not NO_LANGUAGE:
        words = _after_interpreter_options(words[1:])
    if not words:
        return LaunchCommand()
    script, *arguments = words
    if script == "-m" and arguments:
        script = arguments.pop(0).partition(".")[0]
    arguments = [part for word in arguments for part in _option_and_value(word)]
    pairs = list(pairwise(["", *arguments]))
    modules = [(before, match) for before, word in pairs if (match := _MODULE.fullmatch(word))]
    return LaunchCommand(
        _program(script),
        _INSTALLED_SCRIPT.fullmatch(script) is not None,
        frozenset(match["package"] for before, match in modules if before in APPLICATION_OPTIONS),
        frozenset(match["package"] for _, match in modules if match["attribute"]),
        frozenset(_base_name(word) for before, word in pairs if "-" not in (before[:1], word[:1])),
    )


def _after_interpreter_options(words: list[str]) -> list[str]:
    for index, (before, word) in enumerate(pairwise(["", *words])):
        if word in ("-c", "-e"):
            break
        if word == "-m" or not (word.startswith("-") or before in _INTERPRETER_OPTIONS_WITH_VALUE):
            return words[index:]
    return []


def _option_and_value(word: str) -> Sequence[str]:
    return word.split("=", 1) if word.startswith("--") else [word]


def _program(script: str) -> str:
    if not _INSTALLED_SCRIPT.fullmatch(script):
        for language in (PYTHON, JAVASCRIPT, RUBY, PHP):
            if package := re.match(language.package_name, script):
                return package[1]
    return _base_name(script) if language_of_file(script) is NO_LANGUAGE else ""


def _base_name(path: str) -> str:
    return path.rpartition("/")[2]


@lru_cache(maxsize=1024)
def _letters(name: str) -> str:
    return re.sub("[-_]", "", name).lower()
