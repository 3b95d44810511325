"""Makes output safe where a standard stream is closed, its disk full, or its reader gone."""

from __future__ import annotations

import errno
import io
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from kvtop.linux.output_files import UnsafePathError, write_file, write_new_file
from kvtop.util import ascii_fallback
from kvtop.util.sanitize import safe_text

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


class OutputError(Exception):
    """Standard output failed; the text is empty where only its reader has gone.

    This is no OSError, because argparse ignores those when it prints its help.
    """

    def __init__(self, error: OSError) -> None:
        gone = error.errno == errno.EPIPE
        super().__init__("" if gone else f"cannot write standard output: {error.strerror}.")


class _Output(io.FileIO):
    """The file below ``sys.stdout``, whose errors can be told from those of other files."""

    def write(self, data: ReadableBuffer) -> int:
        try:
            return super().write(data)
        except OSError as error:
            raise OutputError(error) from None


class _Lossy(io.FileIO):
    """The file below ``sys.stderr``, whose errors are ignored: nobody is left to tell."""

    def write(self, data: ReadableBuffer) -> int:
        try:
            return super().write(data)
        except OSError:
            return memoryview(data).nbytes


def prepare() -> None:
    """Open closed streams, so that no other file gets their numbers, and watch for errors.

    Then a closed input is empty, and writing to a closed output fails. Errors of standard error are
    ignored, such as those of a terminal that is gone.
    """
    for number, mode in ((0, os.O_RDONLY), (1, os.O_RDONLY), (2, os.O_WRONLY)):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, mode)  # the lowest free number is this one
    if sys.stdin is None:
        sys.stdin = os.fdopen(0, closefd=False)
    if sys.stderr is None or sys.stderr is sys.__stderr__:
        sys.stderr = _text(_Lossy(2, "w", closefd=False), sys.stderr, by_line=True)
    if sys.stdout is None or sys.stdout is sys.__stdout__:
        output = _Output(1, "w", closefd=False)
        sys.stdout = _text(output, sys.stdout, by_line=output.isatty())
    # Textual draws on the original standard error.
    for stream in (sys.stdout, sys.stderr, sys.__stderr__):
        if stream is not None and stream.isatty():
            ascii_fallback.use_for(stream)


def _text(raw: io.FileIO, before: io.TextIOWrapper | None, by_line: bool) -> io.TextIOWrapper:
    return io.TextIOWrapper(
        io.BufferedWriter(raw),
        encoding=before.encoding if before is not None else "utf-8",
        errors="backslashreplace",
        line_buffering=by_line,
    )


def write_output(name: str, data: bytes, *, may_replace: bool = True) -> bool:
    """Write a file, or standard output for ``-``; False after an error, which is printed.

    ``may_replace`` is False for a name that kvtop chose.
    """
    if name == "-":
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
        return True
    write = write_file if may_replace else write_new_file
    try:
        write(Path(name), data)
    except UnsafePathError:
        raise  # bad input, which `main` reports with exit code 2
    except OSError as error:
        print(f"kvtop: cannot write {safe_text(name)}: {error.strerror}.", file=sys.stderr)
        return False
    return True


def discard() -> None:
    """Drop what is buffered, which would fail once more at the end of the process."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    sys.stdout.flush()
