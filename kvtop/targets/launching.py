"""Finds a command's program, and lets it start as it would have without kvtop."""

from __future__ import annotations

import errno
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path
from resource import RLIMIT_NOFILE, setrlimit

from kvtop.targets.attach import AttachError
from kvtop.util.resources import OPEN_FILE_LIMITS_AT_START
from kvtop.util.sanitize import safe_text
from kvtop.util.signals import IGNORED_AT_START


def find_program(name: str) -> str:
    """Return the path of a command's program. Raises AttachError if it cannot be run."""
    path = shutil.which(name)
    if path is not None:
        return path
    shown = safe_text(name, 80) or "''"
    file = Path(name)
    if "/" not in name:
        raise AttachError(f"cannot start {shown}: there is no such command in PATH")
    if not file.exists():
        raise AttachError(f"cannot start {shown}: there is no such file")
    if file.is_dir():
        raise AttachError(f"cannot start {shown}: it is a directory")
    raise AttachError(f"cannot start {shown}: it is not executable; see chmod +x")


def exec_error(name: str, error_number: int) -> AttachError:
    """Return the error for a program that `find_program` has found, but execve(2) has refused."""
    reason = os.strerror(error_number)
    if error_number == errno.ENOEXEC:
        reason = "it is neither a program nor a script with a #! line"
    elif error_number == errno.ENOENT:
        reason = "its interpreter does not exist; check its #! line, or its dynamic loader"
    return AttachError(f"cannot start {safe_text(name, 80)}: {reason}")


def original_lc_ctype() -> str:
    """Return LC_CTYPE as it was before Python could change it, or "" if it was not set.

    The value changes what tools such as ``wc -m`` print.
    """
    try:
        entries = Path("/proc/self/environ").read_bytes().split(b"\0")
    except OSError:
        return os.environ.get("LC_CTYPE", "")
    for entry in entries:
        name, _, value = entry.partition(b"=")
        if name == b"LC_CTYPE":
            return os.fsdecode(value)
    return ""


def restore_inherited_state() -> None:
    """Restore the open-file limit and the ignored signals with which kvtop was started."""
    with suppress(ValueError):  # The hard limit has been lowered since kvtop started.
        setrlimit(RLIMIT_NOFILE, OPEN_FILE_LIMITS_AT_START)
    # kvtop or Textual may have installed handlers for some of these, such as SIGCHLD.
    for number in IGNORED_AT_START:
        signal.signal(number, signal.SIG_IGN)
