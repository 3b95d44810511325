"""Speeds up the loading of a long recording, and shows a progress bar."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from kvtop.cli.streams import is_dumb_terminal, show_status
from kvtop.formats.recording.reader import Recording
from kvtop.util.garbage import rare_collections

SECONDS_UNTIL_BAR = 1.0
"""Delay before the progress bar appears, so that it does not flicker during a short load."""
_SECONDS_BETWEEN_DRAWS = 0.1
_BAR_COLUMNS = 15
"""Width of the progress bar. The whole line must fit in 40 columns, because a wrapped line cannot
be erased."""


@contextmanager
def loading(recording: Recording) -> Iterator[None]:
    """Show a progress bar while a recording loads. The ``with`` block must not print."""
    is_done = threading.Event()
    drawing = threading.Thread(target=_draw, args=(recording, is_done), daemon=True)
    if sys.stderr.isatty() and not is_dumb_terminal():
        drawing.start()
    try:
        with rare_collections():
            yield
    finally:
        is_done.set()
        if drawing.is_alive():
            drawing.join()


def _draw(recording: Recording, is_done: threading.Event) -> None:
    started_at = time.monotonic()
    if is_done.wait(SECONDS_UNTIL_BAR):
        return
    with suppress(OSError):  # The terminal is gone.
        while not is_done.is_set():
            step = "reading" if recording.share_read < 1 else "analyzing"
            bar = "#" * round(_BAR_COLUMNS * recording.share_read)
            seconds = int(time.monotonic() - started_at)
            show_status(f"kvtop: [{bar:<{_BAR_COLUMNS}}] {step} {seconds} s")
            is_done.wait(_SECONDS_BETWEEN_DRAWS)
        show_status("")
