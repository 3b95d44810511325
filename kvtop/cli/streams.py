"""Hardens the standard streams against closed descriptors, full disks and broken pipes."""

from __future__ import annotations

import errno
import io
import os
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import BinaryIO, cast

lazy from _typeshed import ReadableBuffer

from kvtop.config.errors import UsageError
from kvtop.linux.output_files import (
    UnsafePathError,
    check_can_replace,
    is_stream,
    open_for_append,
    open_replacement,
    write_file,
    write_new_file,
)
from kvtop.util import ascii_fallback
from kvtop.util.formatting import plural
from kvtop.util.resources import explain_write_error
from kvtop.util.sanitize import safe_text
lazy from kvtop.linux.terminal import is_background_job

STDOUT = "-"
"""The file name that stands for standard output."""
_MAX_LOG_WAIT_SECONDS = 1.0
"""Timeout for a write to the log. A slower reader is considered stuck, and waiting for it would
lose samples."""


class OutputError(Exception):
    """Writing to standard output, or to its substitute, failed.

    The message is empty for a broken pipe. It is not an OSError, because argparse ignores those
    when it prints help.
    """

    def __init__(self, error: OSError, destination: str) -> None:
        is_broken_pipe = error.errno == errno.EPIPE
        super().__init__(
            "" if is_broken_pipe else f"cannot write {destination}: {explain_write_error(error)}."
        )


class _RawStdout(io.FileIO):
    def write(self, data: ReadableBuffer) -> int:
        try:
            return super().write(data)
        except OSError as error:
            raise OutputError(error, "standard output") from None


class _RawStderr(io.FileIO):
    """The raw file behind ``sys.stderr``. It ignores errors, which could not be reported anyway."""

    def write(self, data: ReadableBuffer) -> int:
        try:
            return super().write(data)
        except OSError:
            return memoryview(data).nbytes


class _RawLog(io.FileIO):
    """A raw log file that drops lines instead of blocking, and later reports how many it lost."""

    _lost_lines = 0

    def write(self, data: ReadableBuffer) -> int:
        piece = bytes(data)[: select.PIPE_BUF]  # A pipe that is ready takes this much at once.
        if self._lost_lines:
            notice = f"{plural(self._lost_lines, 'line')} of this log could not be written.\n"
            if self._write_within(notice.encode(), seconds=0):
                self._lost_lines = 0
        if not self._lost_lines and (written := self._write_within(piece, _MAX_LOG_WAIT_SECONDS)):
            return written
        self._lost_lines += piece.count(b"\n")
        return len(piece)

    def _write_within(self, data: bytes, seconds: float) -> int:
        with suppress(OSError):
            if select.select([], [self], [], seconds)[1]:
                return os.write(self.fileno(), data)
        return 0


@contextmanager
def lossy_output() -> Iterator[None]:
    """Make printing drop lines instead of failing or hanging, for the duration of the block."""
    with (
        redirect_stdout(_open_log(1)),
        redirect_stderr(_open_log(2)),
    ):
        yield


def _open_log(descriptor: int) -> io.TextIOWrapper:
    stream = _wrap(_RawLog(descriptor, "w", closefd=False), sys.__stdout__, line_buffering=True)
    if stream.isatty():
        ascii_fallback.use_for(stream)
    return stream


def prepare() -> None:
    """Wrap the standard streams, and reopen closed ones so that no file reuses descriptors 0 to 2.

    A closed standard input reads as empty, and writing to a closed standard output still fails.
    """
    for descriptor, mode in ((0, os.O_RDONLY), (1, os.O_RDONLY), (2, os.O_WRONLY)):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, mode)  # open() returns the lowest free descriptor.
    if sys.stdin is None:
        sys.stdin = os.fdopen(0, closefd=False)
    if "PYTHONIOENCODING" not in os.environ:
        # UTF-8 mode is meant for paths only. The terminal still has the locale's encoding.
        for original in filter(None, (sys.__stdout__, sys.__stderr__)):
            original.reconfigure(
                encoding=ascii_fallback.terminal_encoding(), errors=original.errors
            )
    if sys.stderr is None or sys.stderr is sys.__stderr__:
        sys.stderr = _wrap(_RawStderr(2, "w", closefd=False), sys.stderr, line_buffering=True)
    if sys.stdout is None or sys.stdout is sys.__stdout__:
        output = _RawStdout(1, "w", closefd=False)
        sys.stdout = _wrap(output, sys.stdout, line_buffering=output.isatty())
    # Textual draws on the original standard error.
    for stream in (sys.stdout, sys.stderr, sys.__stderr__):
        if stream is not None and stream.isatty():
            ascii_fallback.use_for(stream)


def _wrap(
    raw: io.FileIO, original: io.TextIOWrapper | None, line_buffering: bool
) -> io.TextIOWrapper:
    return io.TextIOWrapper(
        io.BufferedWriter(raw),
        encoding=original.encoding if original is not None else "utf-8",
        errors="backslashreplace",
        line_buffering=line_buffering,
    )


class _ReportFile(io.BufferedIOBase):
    """Replaces a file at the first flush, so that a run without a report leaves the file alone."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._pending = bytearray()
        self._descriptor = -1
        if is_stream(path):
            self._descriptor = open_for_append(path)
        else:
            check_can_replace(path)

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def write(self, data: ReadableBuffer) -> int:
        self._pending += data
        return memoryview(data).nbytes

    def flush(self) -> None:
        data, self._pending = bytes(self._pending), bytearray()
        try:
            if self._descriptor >= 0:
                with open(self._descriptor, "wb", closefd=False) as file:
                    file.write(data)
            elif data:
                self._descriptor = open_replacement(self._path, data)
        except OSError as error:
            raise OutputError(error, safe_text(str(self._path))) from None

    def close(self) -> None:
        try:
            super().close()
        finally:
            if self._descriptor >= 0:
                os.close(self._descriptor)
                self._descriptor = -1


def open_stdout_substitute(path: Path) -> io.TextIOWrapper:
    """Return a stream to a file, to use in place of standard output. Flush after each report.

    Raises OSError if the file cannot be created. Failed writes raise OutputError.
    """
    return io.TextIOWrapper(cast(BinaryIO, _ReportFile(path)), "utf-8", "backslashreplace")


def write_output(name: str, data: bytes, *, may_replace: bool = True) -> None:
    """Write a file, or standard output for ``-``. Raises UsageError or OutputError.

    Pass ``may_replace=False`` if kvtop chose the name, so that nothing is overwritten by surprise.
    """
    if name == STDOUT:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
        return
    write = write_file if may_replace else write_new_file
    try:
        write(Path(name), data)
    except UnsafePathError:
        raise  # `main` has its own message for this.
    except OSError as error:
        raise UsageError(f"cannot write {safe_text(name)}: {explain_write_error(error)}.") from None


def show_status(text: str) -> None:
    """Replace the terminal's current line with ``text``.

    Pass "" to erase the line before printing anything else. In a background job this function does
    nothing, because the line then belongs to the shell.
    """
    if not is_background_job(2):
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


def is_dumb_terminal() -> bool:
    """Return whether TERM rules out a full-screen UI."""
    return os.environ.get("TERM", "dumb") == "dumb"


def discard() -> None:
    """Drop buffered output, which would otherwise fail again at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    sys.stdout.flush()
