"""Refuses an output path that would destroy one of the user's files.

Every command passes the paths that its user named to `check_outputs`, before it does any work. An
output must not be:

- an input, standard input, or a file that the profiled command names;
- another output;
- a program, or a recording, perf.data or file of the store, unless it is of the same kind.

Files are compared by inode, so links and other spellings of a path make no difference.
`kvtop.linux.output_files` then does the writing, and replaces a file only with complete content.
"""

from __future__ import annotations

import os
import re
import shlex
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from kvtop.cli.streams import STDOUT
from kvtop.cli.targets import is_program
from kvtop.config.settings import Config, UsageError, config_path
from kvtop.linux.output_files import is_stream, read_start
lazy from kvtop.formats.detect import HEAD_SIZE, is_perf_data, is_recording
lazy from kvtop.workload.storage.directory import is_node_directory

_Identity = tuple[int, int] | str
"""The device and inode of a file that exists, or else the real path that it would have."""
_SEPARATORS = re.compile(r"""[\s'"`=,:;@&|<>()]+""")
"""What may surround a file name inside an argument: ``a.jar:b.jar``, ``@list``, ``sort <in``."""


class ProtectedKind(StrEnum):
    """A kind of file that cannot be made again. The values are for messages."""

    PROGRAM = "a program"
    RECORDING = "a recording"
    PERF_DATA = "a perf.data file"
    BACKUP = "a backup or snapshot of the store"
    STORE_LOG = "a log of the store"
    NODE_DATA = "part of a node's data directory"


_STORE_KINDS_BY_MAGIC = {b"KVTOPSNP": ProtectedKind.BACKUP, b"KVTOPWAL": ProtectedKind.STORE_LOG}


class OutputFile(NamedTuple):
    """A file that is about to be replaced or appended to."""

    option: str
    """The option that named the file, for messages."""
    path: Path
    kind: ProtectedKind | None = None
    """What is written, if that is a protected kind. It may then replace a file of that kind."""


def check_conversion(outputs: Collection[str], inputs: Collection[str]) -> None:
    """Check the ``-o`` files of a command that reads files. ``-`` means standard output."""
    check_outputs([OutputFile("-o", Path(name)) for name in outputs if name != STDOUT], inputs)
    # After "kvtop flame x.folded >> x.folded", every stack would count twice.
    if STDOUT in outputs and Path("/dev/stdout").is_file():
        for name in inputs:
            if file_identity(name) == file_identity("/dev/stdout"):
                raise UsageError(f"standard output goes to {name}, which is also an input.")


def check_run(config: Config) -> None:
    """Check all the files that a live run writes. Raises UsageError."""
    paths = {
        "--report": config.report,
        "--debug": config.debug,
        "--command-log": config.command_log,
    }
    outputs = [OutputFile(option, path) for option, path in paths.items() if path is not None]
    if config.record is not None:
        outputs.append(OutputFile("--record", config.record, ProtectedKind.RECORDING))
        if os.path.lexists(config.record):
            outputs.append(
                OutputFile("--record", Path(f"{config.record}.old"), ProtectedKind.RECORDING)
            )
    inputs = [path for path in (config.cacert, config.cert, config.key) if path is not None]
    if config.cluster.endswith(".toml"):
        inputs.append(Path(config.cluster))
    check_outputs(outputs, inputs, config.command)
    if config.report is not None and config.command:
        # Replacing the file that kvtop's output is redirected to would lose the command's output.
        check_outputs(
            [OutputFile("--report", config.report)], command=("/dev/stdout", "/dev/stderr")
        )


def check_outputs(
    outputs: Iterable[OutputFile], inputs: Iterable[str | Path] = (), command: Sequence[str] = ()
) -> None:
    """Raise UsageError if writing one of ``outputs`` would destroy a file. Nothing is changed.

    ``command`` is the profiled command, if there is one. Pipes, terminals and paths such as
    /dev/stdout are always accepted.
    """
    files: dict[_Identity, OutputFile] = {}
    for output in outputs:
        if is_stream(output.path):
            continue
        if (first := files.setdefault(file_identity(output.path), output)) is not output:
            raise UsageError(
                f"{first.option} {first.path} and {output.option} {output.path} are the same "
                "file; give each its own file."
            )
    if not files:
        return
    all_inputs = chain(inputs, ("/dev/stdin", config_path(os.environ)))
    _reject_any(files, map(file_identity, all_inputs), "is also an input")
    _reject_any(files, _files_of_command(command), "is used by the profiled command")
    for output in files.values():
        if output.path.is_file() and not os.access(output.path, os.W_OK):
            raise _refusal(output, "is read-only")
        if (kind := _kind_of(output)) not in (None, output.kind):
            raise _refusal(output, f"is {kind}")


def _reject_any(
    files: dict[_Identity, OutputFile], others: Iterable[_Identity], reason: str
) -> None:
    for identity in others:
        if identity in files:
            raise _refusal(files[identity], reason)


def _refusal(output: OutputFile, reason: str) -> UsageError:
    return UsageError(f"{output.option} {output.path}: that file {reason}; choose another name.")


def file_identity(path: str | Path) -> _Identity:
    """Return a value that is equal for all names of a file."""
    try:
        status = os.stat(path)  # noqa: PTH116 (a command can have 100,000 arguments)
    except OSError:
        return os.path.realpath(path)
    return status.st_dev, status.st_ino


def _files_of_command(command: Sequence[str]) -> Iterator[_Identity]:
    """Yield the files that a command may read or write, as far as its arguments tell."""
    for argument in command:
        yield file_identity(argument)
        if "=" in argument:
            yield file_identity(argument.partition("=")[2])
        # Most parts of an argument are just words, so they count only if such a file exists.
        yield from map(file_identity, filter(os.path.exists, _parts_of(argument)))


def _parts_of(argument: str) -> set[str]:
    """Return the possible file names in an argument, such as the script of ``sh -c``."""
    parts = set(_SEPARATORS.split(argument))
    with suppress(ValueError):  # The quotes need not be balanced.
        parts.update(shlex.split(argument))
    joined_values = {part[2:] for part in parts if part.startswith("-")}  # as in -fFILE
    return parts | joined_values


def _kind_of(output: OutputFile) -> ProtectedKind | None:
    """Return the protected kind of the file that is at an output's path now, if any."""
    try:
        status = output.path.stat()
    except OSError:
        return None  # There is no such file, or writing it will fail too.
    if not stat.S_ISREG(status.st_mode):
        return None
    # A node's files are in its directory, or one level below.
    if any(map(is_node_directory, output.path.resolve().parents[:2])):
        return ProtectedKind.NODE_DATA
    if not status.st_size:
        return None
    try:
        head = read_start(output.path, HEAD_SIZE)
    except OSError as error:
        raise UsageError(
            f"{output.option}: cannot replace {output.path}: {error.strerror}."
        ) from None
    if is_recording(head):
        return ProtectedKind.RECORDING
    if is_perf_data(head):
        return ProtectedKind.PERF_DATA
    if is_program(output.path.resolve()):
        return ProtectedKind.PROGRAM
    return _STORE_KINDS_BY_MAGIC.get(head[:8])
