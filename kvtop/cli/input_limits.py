"""Runs the commands that read recordings and profiles within a CPU and memory budget."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import wraps

from kvtop.config.crash_log import report_crash
from kvtop.config.settings import UsageError
from kvtop.formats.detect import MALFORMED_DATA_ERRORS
from kvtop.util import budget

Command = Callable[[argparse.Namespace], int]


def add_limit_argument(parser: argparse.ArgumentParser) -> None:
    """Declare ``--no-limits``, which `with_input_limits` reads."""
    parser.add_argument(
        "--no-limits",
        action="store_true",
        help="trust the input: do not limit CPU time and memory",
    )


def with_input_limits(run: Command) -> Command:
    """Decorate a command to limit its CPU and memory, and turn bad input into a UsageError."""

    @wraps(run)
    def limited(arguments: argparse.Namespace) -> int:
        call = budget.run_trusted if arguments.no_limits else budget.run_limited
        try:
            return call(lambda: run(arguments))
        except budget.BudgetExceeded as error:
            raise UsageError(str(error)) from None
        except UsageError:
            raise
        except MALFORMED_DATA_ERRORS as error:
            # Each value passed its reader's checks, but the values may contradict each other.
            raise UsageError(
                f"the input is corrupt, or kvtop has a bug: {report_crash(error)}"
            ) from error

    return limited
