"""Decides which installed packages are the application.

Code that is not installed is always the application. So is the package that was launched, unless it
only hosts other code::

    datasette big.db                datasette
    python -m mkdocs build          mkdocs
    gunicorn shop.wsgi:app          shop, and not gunicorn
    pytest                          no installed package
    python report.py                no installed package

A package was launched if the command has its name, or if a stack begins in it. It is a host if it
is seen to run the code that the command names, or if code that is not installed takes a good part
of the process's samples. `Language.hosts` lists the common hosts, because one of them can run for
long before the user's code appears in a sample.

Each decision is final, so the answer cannot go back and forth. The `StackTable` then sets
`Frame.is_launched` in the frames of these packages, and `code_origin` tells every view.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache

from msgspec import Struct, field

from kvtop.model.profile.frames import Frame
from kvtop.model.profile.languages import LANGUAGES, language_of, language_of_file
from kvtop.model.profile.languages.python import PYTHON
from kvtop.model.profile.launch_command import LaunchCommand, launch_command
from kvtop.model.profile.model import Profile
from kvtop.model.profile.packages import Package, marked, package_of
from kvtop.model.profile.stacks import StackTable
from kvtop.util.bounded_dict import BoundedDict

_MIN_HOSTED_SHARE = 0.25
"""Fraction of a process's samples that must be in code that is not installed for its package to
count as a host. A configuration file or a small plug-in takes far less."""
_MIN_HOSTED_SAMPLES = 25
"""The fewest such samples. One call of a plug-in at the start must not decide."""
_MAX_PROCESSES = 5000
_MAX_PACKAGES = 100
"""The most packages that can count as launched. The target chooses their names, and each new one
makes the views start afresh."""
_CONSOLE_FUNCTION = re.compile(r"(.*[._])?(main|cli)(_\w+)?")
"""Matches the usual names of the function that a console script calls."""
_SYSTEM_DIRECTORIES = "/usr/bin/", "/usr/lib/", "/usr/share/"


class _Clue(Struct, frozen=True, cache_hash=True):
    """What one frame says about its program. Most frames of a package have equal clues."""

    package: Package | None
    owner: Package | None
    """For compiled Python code, the package that its name begins with."""
    user_file: str
    start: Frame | None
    """The frame itself, if a program begins at it."""
    is_import: bool


class _Evidence(Struct, frozen=True):
    """What one stack says about its program."""

    packages: tuple[Package, ...]
    """The packages on the stack, outermost first."""
    launched: Package | None
    """The package in which the stack shows the program to begin."""
    binaries: tuple[tuple[Package, Package], ...]
    """Pairs of a Python package and a binary that has compiled functions of that package."""
    user_files: frozenset[str]
    """The base names of the source files that are not installed."""
    is_importing: bool


class _Process(Struct):
    command: LaunchCommand = field(default_factory=LaunchCommand)
    package: Package | None = None
    """The package that was launched, once it is known."""
    samples: Counter[str] = field(default_factory=Counter)
    """The number of samples in that package or in the user's files, by event."""
    hosted_samples: Counter[str] = field(default_factory=Counter)
    """The number of samples in the user's files, by event."""


class ApplicationFinder:
    """Watches the samples of a run, and tells their table which packages are the application."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._processes = BoundedDict[int, _Process](_MAX_PROCESSES)
        self._launched: set[Package] = set()
        self._hosts: set[Package] = set()
        self._binaries: dict[Package, Package] = {}
        """The launched package that each binary with compiled Python code belongs to."""

    def add_command(self, pid: int, command: str) -> None:
        """Note the command line of a process. A new one means that it has run another program."""
        parsed = launch_command(command)
        if pid not in self._processes or self._processes[pid].command != parsed:
            self._processes[pid] = _Process(parsed)

    def add_sample(self, pid: int, stack: int, event: str = "", count: int = 1) -> None:
        """Draw the conclusions from ``count`` samples of a stack."""
        evidence = self._table.cached(_evidence)(stack) if stack in self._table else None
        if evidence is None:
            return
        process = self._processes.use(pid, _Process)
        before = len(self._launched), len(self._hosts), len(self._binaries)
        if len(self._launched) < _MAX_PACKAGES:
            self._find_launched(process, evidence)
            self._find_hosted(process, evidence)
        if process.package is not None and _runs_users_code(process, evidence, event, count):
            self._hosts.add(process.package)
        for package, binary in evidence.binaries:
            if package in self._launched and len(self._binaries) < _MAX_PACKAGES:
                self._binaries.setdefault(binary, package)
        if before != (len(self._launched), len(self._hosts), len(self._binaries)):
            packages = self._launched - self._hosts
            binaries = {binary for binary, owner in self._binaries.items() if owner in packages}
            self._table.set_application(packages | binaries)

    def _find_launched(self, process: _Process, evidence: _Evidence) -> None:
        if process.package is None:
            named = (one for one in evidence.packages if process.command.starts(one.name))
            package = next(named, evidence.launched)
        elif _is_known_host(process.package):  # As in: coverage run -m mkdocs
            package = evidence.launched
        else:
            return
        if package is not None:
            process.package = package
            if not _is_known_host(package):
                self._launched.add(package)

    def _find_hosted(self, process: _Process, evidence: _Evidence) -> None:
        """Note the installed packages that the command gives to its program to run."""
        command, host = process.command, process.package
        names = command.applications
        if host is not None:
            names |= command.references | (command.modules if _is_known_host(host) else frozenset())
        for package in evidence.packages:
            is_named = package.language == PYTHON.name and package.name in names
            if is_named and package != host and not _is_known_host(package):
                self._launched.add(package)
                if host is not None:
                    self._hosts.add(host)


def find_application(profile: Profile) -> None:
    """Tell the table of a profile that has no run, such as a file, what the application is."""
    functions = {frame.function for frame in map(profile.table.frame, profile.frame_ids)}
    if not any(map(_begins_program, functions)):
        return  # A file has no command line, so nothing else shows what was launched.
    finder, evidence_of = ApplicationFinder(profile.table), profile.table.cached(_evidence)
    stacks = sorted(
        (bool(evidence.user_files), thread.pid, stack, abs(count))
        for thread, counts in (profile.samples_by_thread or profile.counts_by_thread).items()
        for stack, count in counts.items()
        if (evidence := evidence_of(stack))
    )
    # The order in a file means nothing. So the launched packages are found first, and the stacks
    # in the user's files are counted last, when their share of all samples is known.
    for _, pid, stack, _ in stacks:
        finder.add_sample(pid, stack, count=0)
    for _, pid, stack, count in stacks:
        finder.add_sample(pid, stack, count=count)


def with_application(command: str, stacks: Sequence[Sequence[Frame]]) -> list[tuple[Frame, ...]]:
    """Return the stacks of one process, which are in no table, with `Frame.is_launched` set."""
    table = StackTable()
    finder = ApplicationFinder(table)
    finder.add_command(0, command)
    stack_ids = [table.stack_id(list(map(table.intern, stack))) for stack in stacks]
    for stack_id in stack_ids:
        finder.add_sample(0, stack_id)
    return [tuple(marked(frame, table.application) for frame in stack) for stack in stacks]


def _runs_users_code(process: _Process, evidence: _Evidence, event: str, count: int) -> bool:
    """Count samples, and return whether they show that the process's package is only a host."""
    if not evidence.user_files.isdisjoint(process.command.operands):
        return True
    # Sphinx imports the code that it documents, but does not run it.
    if evidence.is_importing or not (evidence.user_files or process.package in evidence.packages):
        return False
    process.samples[event] += count
    process.hosted_samples[event] += count if evidence.user_files else 0
    least = max(_MIN_HOSTED_SAMPLES, _MIN_HOSTED_SHARE * process.samples[event])
    return process.hosted_samples[event] >= least


@lru_cache(maxsize=1024)
def _is_known_host(package: Package) -> bool:
    return re.fullmatch(LANGUAGES[package.language].hosts, package.name) is not None


def _evidence(table: StackTable, stack: int) -> _Evidence | None:
    frame_ids = table.frames(stack)
    clues = list(map(table.cached(_clue), frame_ids))
    distinct = list(filter(None, dict.fromkeys(clues)))
    packages = tuple(dict.fromkeys(clue.package for clue in distinct if clue.package))
    user_files = frozenset(clue.user_file for clue in distinct if clue.user_file)
    if not packages and not user_files:
        return None
    launched = None
    if packages and (starts := [clues.index(clue) for clue in distinct if clue.start]):
        start, *callees = frame_ids[max(starts) :]
        launched = _launched_by(table.frame(start), map(table.frame, callees))
    binaries = tuple((clue.owner, clue.package) for clue in distinct if clue.owner and clue.package)
    is_importing = any(clue.is_import for clue in distinct)
    return _Evidence(packages, launched, binaries, user_files, is_importing)


def _clue(table: StackTable, frame_id: int) -> _Clue | None:
    frame = table.frame(frame_id)
    if not frame.language:
        return None
    language, package = language_of(frame), package_of(frame)
    is_binary = language is PYTHON and frame.is_compiled
    return _Clue(
        package,
        Package(PYTHON.name, frame.symbol.partition(".")[0]) if is_binary else None,
        frame.file.rpartition("/")[2] if _is_users(frame) else "",
        frame if _begins_program(frame) else None,
        frame in language.imports,
    )


def _begins_program(frame: Frame) -> bool:
    language = language_of(frame)
    if frame in language.launchers or frame in language.main_loaders:
        return True
    return frame in language.main_functions and package_of(frame) is not None


def _is_users(frame: Frame) -> bool:
    """Return whether a frame is in a source file that is not installed. Templates do not count."""
    language = language_of(frame)
    if frame in language.library or frame in language.runtime:
        return False
    is_source = language_of_file(frame.file) is language and not frame.file.startswith("<")
    return is_source and not frame.file.startswith(_SYSTEM_DIRECTORIES)


def _launched_by(start: Frame, callees: Iterable[Frame]) -> Package | None:
    """Return the package that begins at a main function, a launcher or a runtime's loader."""
    if package := package_of(start):
        return package
    outside_of_standard_library = (
        frame
        for frame in callees
        if frame.language and (package_of(frame) or frame not in language_of(frame).library)
    )
    if start in language_of(start).launchers:
        return _started_by_script(start, outside_of_standard_library)
    return next(map(package_of, outside_of_standard_library), None)


def _started_by_script(script: Frame, callees: Iterable[Frame]) -> Package | None:
    """Return the package that a script in a ``bin`` directory starts.

    The script may also be the user's own, which imports libraries and calls them.
    """
    prefix, _, name = script.file.rpartition("/bin/")
    is_parsed = False
    for callee in callees:
        package, language = package_of(callee), language_of(callee)
        if package is None:
            break
        if LaunchCommand(name).starts(package.name):
            return package
        if callee in language.entry_points:  # sphinx-build imports sphinx.
            is_installed_with_it = callee.file.startswith(f"{prefix}/lib")
            return package if is_installed_with_it and name.startswith(package.name) else None
        if not re.fullmatch(language.argument_parsers, package.name):
            return package if is_parsed or _CONSOLE_FUNCTION.fullmatch(callee.symbol) else None
        is_parsed = True
    return None
