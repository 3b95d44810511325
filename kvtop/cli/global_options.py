"""Applies the options that affect the whole process, for every command that profiles."""

from __future__ import annotations

import os
import sys

from kvtop.cli.file_guard import check_run
from kvtop.config.settings import Config
from kvtop.targets.public_arguments import note_own_command
from kvtop.util import redact
lazy from kvtop.session import debug_log


def apply_global_options(config: Config) -> None:
    """Check the run's output files, and apply ``--no-redact`` and ``--debug``.

    Raises UsageError if an output would destroy a file, or if the log cannot be written.
    """
    check_run(config)
    redact.set_enabled(not config.no_redact)
    redact.learn(redact.secrets_of_environment(os.environ))
    redact.learn(redact.secret_values(config.command))
    note_own_command(config.command)
    if config.debug is not None:
        debug_log.start(config.debug, sys.argv[1:])
