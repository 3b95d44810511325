"""An error of kvtop's own code: a sentence for the user, its traceback in a file to report."""

from __future__ import annotations

import os
import traceback

from kvtop.config.settings import log_path
from kvtop.linux.output_files import write_file
from kvtop.util import redact
from kvtop.util.sanitize import safe_text


def report_defect(error: Exception) -> str:
    """Write the traceback to ``crash.log``; returns a sentence with the error and that path."""
    text = safe_text(redact.text(f"{type(error).__name__}: {error}"), 200)
    path = log_path(os.environ).with_name("crash.log")
    lines = "".join(traceback.format_exception(error)).split("\n")
    details = "\n".join(map(redact.text, lines))
    try:
        write_file(path, details.encode(errors="backslashreplace"), make_parents=True)
    except OSError:
        return f"{text}. Please report it."
    return f"{text}. Please report it with {path}."
