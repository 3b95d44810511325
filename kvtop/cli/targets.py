"""Decides what the X in ``kvtop X`` is: running processes, or a file to open.

X is never run, because a "profile" from an untrusted archive may be an executable script. A program
is started only after ``--``, or by ``record`` and ``stat`` as in perf. If X is ambiguous, the error
lists the choices, each with a command that keeps the user's options.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from argparse import ArgumentParser, Namespace
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
lazy from difflib import get_close_matches

from msgspec import Struct

from kvtop.config.settings import Config, NoTargetError, UsageError, load
from kvtop.util import redact
from kvtop.util.sanitize import safe_text
lazy from kvtop.model.events import Service
lazy from kvtop.session.cluster.running import programs_of_clusters
lazy from kvtop.targets.attach import AttachError
lazy from kvtop.targets.lookup import (
    UnclearService,
    find_services,
    pid_list,
    program_names,
    services_called,
)

DEFAULT_RECORDING = "perf.kvtop"
_NAMING_OPTIONS = "--function", "--route"
_FILE_OPTIONS_WITH_VALUE = (
    *_NAMING_OPTIONS, "--at", "--start", "--end", "--only", "--exclude", "--weight", "--title",
    "--input-format", "--count-name", "--countname",
)  # fmt: skip
"""The options that take a value and exist only for ``kvtop FILE``. They are repeated here because
building that parser would import every reader and delay a live run.
"""
_PROGRAM_MAGIC = b"\x7fELF", b"#!"
"""The first bytes of an executable. The file mode is not enough, because on FAT every file is
executable."""
_RUNNERS = {
    ".py": ("python3",),
    ".js": ("node",),
    ".mjs": ("node",),
    ".rb": ("ruby",),
    ".php": ("php",),
    ".pl": ("perl",),
    ".sh": ("sh",),
    ".jar": ("java", "-jar"),
}
_PIDS_OR_PORTS = re.compile(r"[0-9,]+|[^/\s]*:[0-9]+")
_SHELL_SYNTAX = re.compile(r"""[$`;&|<>(){}!'"\\]""")
_LOCAL_SERVER_URL = re.compile(r"https?://(?P<address>(localhost|127[0-9.]+|\[::1\]):[0-9]+)/?")
"""Matches the URL of a local server. A URL with a path is treated as a profile instead."""
_MAX_CHOICES = 12
"""Maximum number of choices listed in an error, so that they fit on a small screen."""
_MAX_DESCRIPTION_LENGTH = 100
_MIN_TYPO_SIMILARITY = 0.8
"""Minimum similarity for suggesting a name after a typo. Swapping two of six letters still matches,
but "redis-bench" does not match "bench"."""
_TYPE_IN_HELP = 'Then press ?, type "{}" and press enter.'
_ADVICE_FOR_OTHER_COMMANDS = {
    "trace": ("To trace system calls", _TYPE_IN_HELP.format("perf trace")),
    "lock": ("To trace lock contention", _TYPE_IN_HELP.format("perf lock")),
    "mem": ("To sample memory accesses", _TYPE_IN_HELP.format("perf mem")),
    "annotate": ("To see a function's lines", "Then select it in perf top and press enter."),
    "attach": ("To profile a running program", ""),
}
"""Advice for commands of other profilers that kvtop lacks: the command's purpose, and the keys that
open kvtop's equivalent."""
_PERF_SUBCOMMANDS = "record", "report", "contention", "info", "script"
"""The subcommands of ``perf trace``, ``perf lock`` and ``perf mem``."""
_ATTACH_FLAGS = "-p", "--attach", "--pid"
_JOINED_ATTACH_OPTION = re.compile(r"(?:-p|--attach=|--pid=)(?P<target>.+)")


class _Choice(Struct, frozen=True):
    command: Sequence[str]
    description: str


def split_command(argv: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Split the command line into kvtop's own options and the command after ``--``."""
    if "--" not in argv:
        return argv, ()
    separator = argv.index("--")
    if separator + 1 == len(argv):
        raise UsageError("expected a command after --: kvtop -- COMMAND ARGS.")
    return argv[:separator], argv[separator + 1 :]


def parse_with_target(
    parser: ArgumentParser, argv: Sequence[str], takes_command: bool = True
) -> Namespace:
    """Parse a command line that may have a running target, or a command after ``--``.

    The result has three extra attributes. ``command`` holds the words after ``--``. For use in
    error messages, ``prog`` holds the parser's program name, and ``options`` holds the options as
    typed.
    """
    index = next(_operands(parser, argv), None)
    if index is not None and (url := _LOCAL_SERVER_URL.fullmatch(argv[index])):
        argv = [*argv[:index], url["address"], *argv[index + 1 :]]
    options, command = split_command(argv)
    if index is not None:
        before, word, after = argv[:index], argv[index], argv[index + 1 :]
        if "/" in word and not takes_command:
            raise UsageError(f"name a running program: {parser.prog} PID, NAME or :PORT.")
        if "/" in word:
            raise _path_error(parser, argv, index)
        if takes_command and after and not _PIDS_OR_PORTS.fullmatch(word):
            _reject_program_arguments(parser, before, word, after)
    flags = (word.partition("=")[0] for word in options)
    if flag := next((given_flag for given_flag in flags if given_flag in _NAMING_OPTIONS), None):
        raise UsageError(
            f"{flag} needs a recording; make one with --once -o run.kvtop, "
            f"and then run kvtop run.kvtop {flag} NAME."
        )
    arguments = parser.parse_args(options)
    arguments.command, arguments.prog, arguments.options = command, parser.prog, options
    return arguments


def names_file(parser: ArgumentParser, argv: Sequence[str]) -> bool:
    """Return whether the target is a recording or a profile, which may also be a URL."""
    index = next(_operands(parser, argv), None)
    if index is None:
        return False
    has_file_option = any(word.partition("=")[0] in _FILE_OPTIONS_WITH_VALUE for word in argv)
    return _is_profile(argv[index], has_file_option)


def reject_other_commands(parser: ArgumentParser, argv: Sequence[str]) -> None:
    """Raise UsageError if the first operand is another profiler's command, such as ``annotate``.

    The message names kvtop's equivalent. A lone operand is accepted if it also names a running
    program or a profile.
    """
    operands = list(_operands(parser, argv))
    if not operands or (word := argv[operands[0]]) not in _ADVICE_FOR_OTHER_COMMANDS:
        return
    first, *others = operands
    if not others and (_running(word) or _is_profile(word)):
        return
    rest = argv[first + 1 :]
    arguments: Sequence[str]
    if word == "attach" and others:
        arguments = [*argv[:first], *argv[first + 1 : others[0]], "-p", *argv[others[0] :]]
    else:
        # The operand of perf annotate is a function.
        arguments = _target_of_perf_command(parser, rest, takes_program=word != "annotate")
    purpose, keys = _ADVICE_FOR_OTHER_COMMANDS[word]
    advice = f"{purpose}, run: {_shell_text(['kvtop', *arguments])}"
    raise UsageError(f"{word} is not a command of kvtop. {advice}\n{keys}".rstrip())


def _target_of_perf_command(
    parser: ArgumentParser, argv: Sequence[str], takes_program: bool
) -> Sequence[str]:
    if argv and argv[0] in _PERF_SUBCOMMANDS:
        argv = argv[1:]
    program_at = next(_operands(parser, argv), None) if takes_program else None
    options, command = split_command(argv)
    if program_at is not None:
        options, command = argv[:program_at], argv[program_at:]
    for flag, value in pairwise(options):
        if flag in _ATTACH_FLAGS:
            return "-p", value
    for option in options:
        if joined := _JOINED_ATTACH_OPTION.fullmatch(option):
            return "-p", joined["target"]
    if command and _PIDS_OR_PORTS.fullmatch(command[0]):
        return "-p", command[0]
    return ("--", *command) if command and "-a" not in options else ("-p", "PID")


def reject_live_options(live: ArgumentParser, of_file: ArgumentParser, argv: Sequence[str]) -> None:
    """Raise UsageError if ``argv``, which opens a file, has an option meant only for live runs."""
    live_only = live._option_string_actions.keys() - of_file._option_string_actions.keys()
    for flag in (word.partition("=")[0] for word in argv):
        if flag in live_only:
            raise UsageError(
                f"{flag} does not apply to a file or URL; remove it, or see kvtop help FILE."
            )


def from_perf_command(parser: ArgumentParser, name: str, argv: Sequence[str]) -> list[str]:
    """Translate ``kvtop record`` or ``top`` into the options of plain ``kvtop``.

    As in perf, the first operand of record is a program, and without a target, the whole machine is
    profiled.
    """
    index = next(_operands(parser, argv), None)
    options, command = split_command(argv)
    if index is not None:
        # In "record --debug ./x", the user may have meant ./x as the log.
        if name != "top" and not _may_be_optional_value(parser, argv, index):
            options, command = argv[:index], argv[index:]
        elif _is_executable_path(argv[index]):
            raise _path_error(parser, argv, index)
    given = parser.parse_args(options)
    selects = any((given.attach, given.attach_name, given.cgroup, given.container, given.unit))
    if (selects or given.all) and len(command) == 2 and command[0] == "sleep":
        options, command = [*options, "--duration", command[1]], ()
    if not (selects or command):
        options = ["-a", *options]
    if name == "record" and given.record is None:
        options = ["-o", DEFAULT_RECORDING, *options]
    if name != "top":
        options = ["--once", *options]
    return [*options, *(("--", *command) if command else ())]


def with_services_found(config: Config) -> Config:
    """Replace names and ports by PIDs, containers and units. Raises AttachError."""
    if not config.services:
        return config
    found = find_services(config.services, config.first_owners, programs_of_clusters(config))
    pids = dict.fromkeys((*config.attach, *found.pids))
    return replace(
        config,
        attach=tuple(pids),
        container=",".join(filter(None, (config.container, found.container))),
        unit=",".join(filter(None, (config.unit, found.unit))),
        services=(),
        sockets=found.sockets,
    )


def require_services(config: Config, arguments: Namespace, commands: Iterable[str] = ()) -> Config:
    """Resolve service names and ports to processes, or raise UsageError with suggestions.

    ``commands`` are the subcommands to suggest after a typo.
    """
    if not config.services:
        return config
    try:
        return with_services_found(config)
    except UnclearService as error:
        raise choices_error(error, arguments, commands) from None
    except AttachError as error:
        raise NoTargetError(f"{error}.") from None


def choices_error(
    error: UnclearService, arguments: Namespace, commands: Iterable[str] = ()
) -> UsageError:
    """Return the error that lists what the user may have meant by a name or port."""
    prog, options, word = arguments.prog.split(), arguments.options, error.word
    choices = [
        _Choice([*prog, *_replace_target(options, word, pid_list(service))], _describe(service))
        for service in error.choices
    ]
    if not error.is_ambiguous and word in options and (program := _program_command(word)):
        index = options.index(word)
        is_flagged = index > 0 and options[index - 1] in _ATTACH_FLAGS
        others = [*options[: index - is_flagged], *options[index + 1 :]]
        choices.insert(0, _Choice([*prog, *others, "--", *program], "start it"))
    if choices:
        return _listing(error.problem, choices)
    hint = typo_hint(word, {name: name for name in commands}, _MIN_TYPO_SIMILARITY)
    hint = hint or typo_hint(word, program_names(), _MIN_TYPO_SIMILARITY)
    problem = error.problem
    if _is_missing_file(word):
        problem = f"there is no file {word}, and {problem}"
    return NoTargetError(problem + (hint or "; kvtop -a shows what is running."))


def _operands(parser: ArgumentParser, argv: Sequence[str]) -> Iterator[int]:
    """Yield the indexes of the positional arguments that come before ``--``."""
    for index, word in enumerate(argv):
        if word == "--":
            return
        if word.startswith("-") and word != "-":
            continue
        if index and argv[index - 1] in _FILE_OPTIONS_WITH_VALUE:
            continue
        option = parser._option_string_actions.get(argv[index - 1]) if index else None
        # --debug ./app must not write its log into ./app.
        is_spared = _may_be_optional_value(parser, argv, index) and _is_executable_path(word)
        if option is None or option.nargs == 0 or is_spared:
            yield index


def _may_be_optional_value(parser: ArgumentParser, argv: Sequence[str], index: int) -> bool:
    option = parser._option_string_actions.get(argv[index - 1]) if index else None
    return option is not None and option.nargs == "?"


def _is_executable_path(word: str) -> bool:
    return "/" in word and shutil.which(word) is not None


def is_program(path: Path) -> bool:
    """Return whether a file is an executable, or a script with a well-known suffix."""
    if path.suffix in _RUNNERS:
        return True
    if not (path.is_file() and os.access(path, os.X_OK)):  # A pipe can be read only once.
        return False
    try:
        with path.open("rb") as file:
            return file.peek().startswith(_PROGRAM_MAGIC)
    except OSError:
        return True  # The file is executable, but not readable.


def _is_missing_file(word: str) -> bool:
    return "." in word and not _PIDS_OR_PORTS.fullmatch(word) and not os.access(word, os.F_OK)


def _is_profile(word: str, has_file_option: bool = False) -> bool:
    if _LOCAL_SERVER_URL.fullmatch(word):
        return False
    if word == "-" or "://" in word or word.endswith(".kvtop"):
        return True
    if has_file_option and _is_missing_file(word):
        return "/" in word or not _running(word)
    path = Path(word)
    if not word or _PIDS_OR_PORTS.fullmatch(word) or not os.access(path, os.F_OK):
        return False
    if path.is_dir():
        # Treat an empty or root-only directory of kvtop watch as a profile too, so that opening it
        # explains the problem.
        is_readable_as_profile = (
            has_file_option or not os.access(path, os.R_OK) or any(path.glob("*.kvtop"))
        )
    else:
        is_readable_as_profile = not is_program(path)
    return is_readable_as_profile and ("/" in word or not _running(word))


def _running(name: str) -> list[Service]:
    return services_called(name)


def _program_command(word: str) -> list[str]:
    if shutil.which(word):
        return [word]
    if shutil.which(f"./{word}"):
        return [f"./{word}"]
    runner = _RUNNERS.get(Path(word).suffix)
    return [*runner, word] if runner and os.access(word, os.F_OK) else []


def _path_error(parser: ArgumentParser, argv: Sequence[str], index: int) -> UsageError:
    before, path, after = argv[:index], argv[index], argv[index + 1 :]
    if not os.access(path, os.F_OK):
        return UsageError(f"there is no file {path}.")
    if Path(path).is_dir():
        return UsageError(f"{path} is a directory; name a recording in it.")
    if program := _program_command(path):
        command = _shell_text([*parser.prog.split(), *before, "--", *program, *after])
        return UsageError(f"{path} is a program, not a profile; to start it, run: {command}")
    command = _shell_text(["kvtop", path])
    return UsageError(f"{path} is not a running program; if it is a profile, run: {command}")


def _reject_program_arguments(
    parser: ArgumentParser, before: Sequence[str], name: str, after: Sequence[str]
) -> None:
    program = _program_command(name)
    if not program:
        return
    kvtop = [*parser.prog.split(), *before]
    choices = [_Choice([*kvtop, "--", *program, *after], "start it")]
    problem = "a name alone does not start a program"
    if next(_operands(parser, after), None) is not None:
        # The words may also be the name of one service, or the names of several.
        for target in " ".join((name, *after)), ",".join((name, *after)):
            if all(map(_running, target.split(","))):
                choices.append(_Choice([*kvtop, "-p", target], "attach to what is running"))
                break
        raise _listing(problem, choices)
    try:
        load(parser.parse_args([*before, name, *after]))
    except UsageError as error:
        if not _running(name):
            raise _listing(problem, choices) from None
        start = _shell_text(choices[0].command)
        raise UsageError(f"{error}\nTo start another {name}, run: {start}") from None


def _replace_target(options: Sequence[str], old: str, new: str) -> list[str]:
    pattern = re.compile(rf"(^|,|^--attach=|^-p){re.escape(old)}(?=,|$)")
    for index, option in enumerate(options):
        if pattern.search(option):
            replaced = pattern.sub(rf"\g<1>{new}", option, count=1)
            return [*options[:index], replaced, *options[index + 1 :]]
    return [*options, "-p", new]


def _describe(service: Service) -> str:
    ports = " ".join(f":{port}" for port in service.ports)
    command = "" if service.shown_command == service.name else service.shown_command
    facts = (service.name, ports, service.container or service.unit, service.user, command)
    text = safe_text(", ".join(filter(None, facts)), _MAX_DESCRIPTION_LENGTH)
    # The text follows a "#" on a line that may be pasted, and at zsh's prompt, "#" does not start a
    # comment.
    return _SHELL_SYNTAX.sub("?", text)


def _listing(problem: str, choices: Sequence[_Choice]) -> UsageError:
    commands = [_shell_text(choice.command) for choice in choices[:_MAX_CHOICES]]
    if len(choices) == 1 and "--" in choices[0].command:
        return UsageError(f"{problem}; to start it, run: {commands[0]}")
    width = max(map(len, commands))
    lines = [
        f"  {command:<{width}}  # {choice.description}"
        for command, choice in zip(commands, choices, strict=False)
    ]
    if len(choices) > _MAX_CHOICES:
        lines.append(f"  kvtop -a shows the other {len(choices) - _MAX_CHOICES}.")
    return UsageError("\n".join((f"{problem}. Choose:", *lines)))


def _shell_text(command: Sequence[str]) -> str:
    return shlex.join(redact.arguments(command))


def typo_hint(word: str, names_by_spelling: Mapping[str, str], min_similarity: float) -> str:
    """Return a suggestion to append to an error message, or '' if no spelling is similar."""
    matches = get_close_matches(word, names_by_spelling, n=1, cutoff=min_similarity)
    return f"; did you mean {shlex.quote(names_by_spelling[matches[0]])}?" if matches else ""
