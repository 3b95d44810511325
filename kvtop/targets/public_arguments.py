"""Reduces a command line to the words that may be stored or leave the machine.

Any word can be a password, so nothing is kept because it looks harmless. A word is kept only if its
position or the file system says what it is. Everything else becomes ``***``:

    sync-shop --user anna sunshine -j4    sync-shop --user *** *** -j4
    python3 -m mkdocs build               python3 -m mkdocs build
    gunicorn -b :80 shop.wsgi:app         gunicorn -b *** shop.wsgi:app

So a program that is missing from the tables below loses detail, and leaks nothing. The result
depends only on the arguments, because the analysis compares the command lines of processes.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise

from kvtop.model.profile.launch_command import APPLICATION_OPTIONS
from kvtop.targets.invocation import APPLICATION, Syntax, interpreter_syntax
from kvtop.util import redact
from kvtop.util.redact import HIDDEN
from kvtop.util.sanitize import safe_text

_WITHOUT_SECRETS = re.compile(
    r"g?make|ninja|(\w+-linux-\w+-)?(gcc|g\+\+|cc|c\+\+|clang|clang\+\+|as|ar|ld)(-\d+)?|ld\.\w+"
    r"|cc1|cc1plus|collect2|lto1|rustc|javac|tsc|gzip|xz|zstd|tar|cat|cp|sort|sleep"
    r"|raft_server|kv_stress_test|simple_stress_test|kvtop\.workload\.[\w.]+"
)
"""Matches the programs whose arguments are files, targets and numbers, except in NAME=VALUE."""
_SERVERS = frozenset(
    ("gunicorn", "uvicorn", "hypercorn", "daphne", "granian", "waitress-serve", "uwsgi")
)
"""The programs that take an application such as ``shop.wsgi:app`` after any of their options."""
_WITH_SUBJECT = _SERVERS | {
    *("git", "cargo", "go", "npm", "pnpm", "yarn", "pip", "uv", "poetry", "bundle", "composer"),
    *("mvn", "gradle", "bazel", "docker", "podman", "kubectl", "systemctl", "apt", "apt-get"),
    *("celery", "flask", "fastapi", "rq", "dramatiq", "arq", "huey_consumer", "streamlit"),
    *("manage.py", "django-admin", "rails", "rake", "artisan", "mkdocs", "coverage", "scrapy"),
    *("consul", "vault", "etcdctl", "perf", "kvtop", "pytest"),
}
"""The programs whose first operand is a subcommand, or the code to run."""
_PERF_OPTIONS = "-F", "-c", "-e", "-o", "-p", "--call-graph"
_WRAPPERS = frozenset(
    ("env", "sudo", "runuser", "timeout", "time", "nice", "nohup", "setsid", "npx", "perf")
)
"""The programs that run a command, which follows ``--`` or precedes all options."""
_WITH_TITLE = re.compile(r"(nginx|postgres|php-fpm|gunicorn|puma|sshd):")
"""Matches the first word of a title that a server has written for ps."""

_TOO_SHORT_FOR_SECRET = re.compile(r"\d\d?|\d\.\d|-{0,2}")
"""Matches a node's number or a count of workers. A hundred guesses would find it anyway."""
_NAME = re.compile(r"--[a-z][\w.-]*+(=|\Z)|[A-Z_][A-Z_\d]*+=(?!=*+\Z)|-[A-Za-z]", re.ASCII)
"""Matches the name of an option or a variable. The rest of ``-psunshine`` may be a value."""
_INTERPRETER_OPTION = re.compile(r"-[\w.:+-]*+(=|\Z)")
_MAX_NESTING = 8

_own_command: Sequence[str] = ()
_own_files: frozenset[str] = frozenset()


def note_own_command(command: Sequence[str]) -> None:
    """Remember the command that kvtop starts. Its words that name files are kept from now on.

    The user has typed them. A path that only a target names is never looked up.
    """
    global _own_command, _own_files
    values = (word.partition("=")[2] for word in command)
    _own_command, _own_files = command, frozenset(filter(os.path.lexists, (*command, *values)))


def own_arguments(argv: Sequence[str] | None = None) -> list[str]:
    """Return kvtop's own arguments without secrets, for a file. They may end with a command."""
    argv = sys.argv[1:] if argv is None else argv
    options = argv[: len(argv) - len(_own_command)]
    return [*redact.arguments(options), *public_arguments(_own_command)]


def public_command(argv: Sequence[str], limit: int) -> str:
    """Return `public_arguments` as one sanitized text of at most ``limit`` characters."""
    # Each argument takes at least two characters, so later ones would be cut off anyway.
    return safe_text(" ".join(public_arguments(argv[:limit], limit)), limit)


def public_arguments(argv: Sequence[str], limit: int = redact.MAX_LENGTH) -> list[str]:
    """Return a command line with `HIDDEN` for all that is not known to be harmless.

    Each argument is cut at ``limit``. A title is split into its words.
    """
    if not redact.is_enabled() or not argv:
        return list(argv)
    first = [argv[0]] if argv[0] in _own_files else argv[0].split()
    # A known secret is hidden even in a harmless position.
    return list(_command(redact.arguments([*first, *argv[1:]], limit), _MAX_NESTING))


def _command(words: Sequence[str], nesting: int) -> Iterator[str]:
    if not words:
        return
    first, *rest = words
    if not nesting or "=" in first or not _is_one_word(first):
        yield from map(_anonymous, words)
        return
    yield first
    program = first.rpartition("/")[2]
    if syntax := interpreter_syntax(program.lstrip("-")):
        yield from _interpreted(syntax, rest, nesting)
    elif _WITH_TITLE.fullmatch(program):
        options = (index for index, word in enumerate(rest) if word.startswith("-"))
        end = next(options, len(rest))
        yield from (*rest[:end], *map(_anonymous, rest[end:]))
    elif _WITHOUT_SECRETS.fullmatch(program):
        yield from map(_without_value, rest)
    else:
        start = _start_of_wrapped(program, rest)
        yield from _arguments(program, rest[:start])
        yield from _command(rest[start:], nesting - 1)


def _interpreted(syntax: Syntax, words: Sequence[str], nesting: int) -> Iterator[str]:
    """Yield an interpreter's options, and then its script as a command of its own."""
    previous = ""
    for index, word in enumerate(words):
        if previous in ("-", "--") or (previous and re.fullmatch(syntax.inline, previous)):
            yield from map(_anonymous, words[index:])
            return
        if previous in syntax.with_value:
            yield _without_value(word)
        elif word.startswith("-"):
            yield _without_value(word) if _INTERPRETER_OPTION.match(word) else _anonymous(word)
        else:
            yield from _command(words[index:], nesting - 1)
            return
        previous = word


def _start_of_wrapped(program: str, words: Sequence[str]) -> int:
    """Return where a wrapper's command certainly begins, or else the number of words."""
    if program not in _WRAPPERS:
        return len(words)
    has_options = program == "perf"
    for index, (previous, word) in enumerate(pairwise(["-", *words])):
        if word == "--":
            return index + 1
        has_options |= word.startswith("-")
        if word.startswith("-") or "=" in word or word[:1].isdigit():
            continue
        if not has_options:
            return index
        if not previous.startswith("-"):
            break  # The command has begun, here or at what looked like an option's value.
    return len(words)


def _arguments(program: str, words: Sequence[str]) -> Iterator[str]:
    previous, awaits_subject = "", program in _WITH_SUBJECT
    harmless_options: Sequence[str] = APPLICATION_OPTIONS if awaits_subject else ()
    if program == "perf":
        harmless_options = _PERF_OPTIONS
    for word in words:
        may_be_value = previous.startswith("-") and "=" not in previous
        if previous in harmless_options or word.partition("=")[0] in harmless_options:
            is_kept = True
        elif word.startswith("-") or (may_be_value and _TOO_SHORT_FOR_SECRET.fullmatch(word)):
            is_kept = False
        else:
            # After an unknown option, this is either its value or the subject. No later word is.
            is_kept, awaits_subject = awaits_subject and not may_be_value, False
            is_kept |= program in _SERVERS and APPLICATION.fullmatch(word) is not None
        yield word if is_kept and _is_one_word(word) else _anonymous(word)
        previous = word


def _anonymous(word: str) -> str:
    """Return what may be kept of a word whose meaning is unknown."""
    name = match[0] if word not in _own_files and (match := _NAME.match(word)) else ""
    value = word.removeprefix(name)
    return word if value in _own_files or _TOO_SHORT_FOR_SECRET.fullmatch(value) else name + HIDDEN


def _without_value(word: str) -> str:
    name, equals, value = word.partition("=")
    if not _is_one_word(name):
        return _anonymous(word)
    is_kept = value in _own_files or _TOO_SHORT_FOR_SECRET.fullmatch(value)
    return word if is_kept else name + equals + HIDDEN


def _is_one_word(word: str) -> bool:
    return len(word.split()) == 1 or word in _own_files
