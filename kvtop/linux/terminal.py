"""Finds out how this process relates to its controlling terminal (credentials(7))."""

from __future__ import annotations

import os


def has_controlling_terminal() -> bool:
    """Return whether this process belongs to a terminal's session, as under a shell."""
    return _foreground_group() is not None


def is_in_foreground() -> bool:
    """Return whether the terminal sends the signals of keys like Ctrl-C to our process group."""
    return _foreground_group() == os.getpgrp()


def is_background_job(descriptor: int) -> bool:
    """Return whether a descriptor is our controlling terminal, and another job is using it."""
    try:
        return os.tcgetpgrp(descriptor) != os.getpgrp()
    except OSError:
        return False


def _foreground_group() -> int | None:
    try:
        descriptor = os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return None
    try:
        return os.tcgetpgrp(descriptor)
    except OSError:
        return None
    finally:
        os.close(descriptor)
