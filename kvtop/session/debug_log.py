"""Writes the log of ``--debug``, which users can attach to a bug report.

It has one line for each thing that kvtop did: child processes, the health and failures of
collectors, targets, markers and errors. It never contains samples, counters, keys or values.
"""

from __future__ import annotations

import logging
import os
import platform
import re
import shlex
import stat
import sys
from itertools import count
from pathlib import Path

from kvtop import __version__
from kvtop.config.settings import UsageError
from kvtop.linux.output_files import open_for_append, open_own_file, rename_file
from kvtop.model.events import CollectorStatus, Event, LogLine, Marker, TargetsChanged
from kvtop.targets.public_arguments import own_arguments
from kvtop.util import redact
from kvtop.util.sanitize import safe_text

MAX_BYTES = 8 << 20
"""The size at which the log is rotated. The previous one is kept as FILE.1."""
_START_OF_LOG = re.compile(rb"[\d-]{10} [\d:.]{12} [A-Z]+ (kvtop|asyncio)\b")
_log = logging.getLogger("kvtop.session")
# Without --debug nothing may reach the terminal, which is where logging's last resort writes.
logging.getLogger("kvtop").addHandler(logging.NullHandler())


class _SanitizingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        lines = super().format(record).splitlines()
        return "\n".join(safe_text(redact.text(line)) for line in lines)


class LogFileHandler(logging.Handler):
    """Appends to a log file, and rotates it after ``max_bytes``.

    The standard library's RotatingFileHandler opens, renames and removes files by path, which is
    unsafe for root in a directory that other users can write to.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.max_bytes = MAX_BYTES
        self._path = path.absolute()
        self._descriptor = open_for_append(path, make_parents=True)

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record, after rotating the log if the record would not fit."""
        try:
            line = f"{self.format(record)}\n".encode(errors="backslashreplace")
            if self._is_full(len(line)):
                self._rotate()
            os.write(self._descriptor, line)
        except Exception:
            self.handleError(record)

    def close(self) -> None:
        """Close the file. It is safe to call twice."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
        super().close()

    def _is_full(self, more_bytes: int) -> bool:
        if os.fstat(self._descriptor).st_size + more_bytes <= self.max_bytes:
            return False
        # Never rotate /dev/stderr or any other link.
        return stat.S_ISREG(self._path.lstat().st_mode)

    def _rotate(self) -> None:
        backups = (Path(f"{self._path}.{number}") for number in count(1))
        rename_file(self._path, next(filter(_may_replace, backups)).name)
        descriptor = open_for_append(self._path)
        os.close(self._descriptor)
        self._descriptor = descriptor


def _may_replace(backup: Path) -> bool:
    if not os.path.lexists(backup):
        return True
    try:
        with open_own_file(backup) as file:
            return _START_OF_LOG.match(file.read(100)) is not None
    except OSError:
        return False


def start(path: Path, argv: list[str]) -> None:
    """Send kvtop's and asyncio's logging to a file, and log the version and command line.

    Raises:
        UsageError: The file cannot be written.
    """
    try:
        handler = LogFileHandler(path)
    except OSError as error:
        raise UsageError(f"--debug cannot write {path}: {error.strerror}.") from error
    handler.setFormatter(
        _SanitizingFormatter(
            "%(asctime)s.%(msecs)03d %(levelname)s %(name)s: %(message)s", "%Y-%m-%d %H:%M:%S"
        )
    )
    for name, level in (("kvtop", logging.DEBUG), ("asyncio", logging.WARNING)):
        logger = logging.getLogger(name)
        logger.setLevel(level)
        logger.propagate = False
        logger.addHandler(handler)
    # Otherwise, logging would print a traceback over the screen when the disk is full.
    logging.raiseExceptions = False
    command = shlex.join(own_arguments(argv))
    logging.getLogger("kvtop").info(
        "kvtop %s, PID %d, Python %s, Linux %s: %s",
        __version__, os.getpid(), platform.python_version(), platform.release(), command,
    )  # fmt: skip
    logging.getLogger("kvtop").debug("executable %s", sys.executable)


def log_event(event: Event) -> None:
    """Log an event if it concerns kvtop's own operation. Measurements are ignored."""
    if not _log.isEnabledFor(logging.INFO):
        return
    match event:
        case CollectorStatus():
            _log.info("%s: %s %s", event.collector, event.health, event.text)
        case TargetsChanged():
            names = ", ".join(f"{t.label} (PID {t.pid})" for t in event.targets)
            _log.info("targets: %s", names or "none")
        case Marker():
            _log.info("%s: %s", event.kind, event.text)
        case LogLine() if event.level in ("warning", "error") and not event.is_output:
            level = logging.ERROR if event.level == "error" else logging.WARNING
            _log.log(level, "%s: %s", event.source, event.text)
        case _:
            pass
