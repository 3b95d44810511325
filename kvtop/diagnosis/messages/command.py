"""The words for where a command's run time went."""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.command.parts import MIN_NOTABLE_SECONDS, InChildren, RunAccount
from kvtop.analysis.outline.model import IMPORTING, Part
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH, first_that_fits
from kvtop.diagnosis.messages.phrases import NOTHING_STANDS_OUT, function_name, places, waiting_text
from kvtop.model.events import ThreadState
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text

MAX_COMMAND_LENGTH = 56
_MAX_PROGRAM_LENGTH = 20


def run_headline(account: RunAccount, function: AppFunction | None) -> str:
    """Return ``pytest took 3.2 s: 1.5 s sleeping in backoff (shop.py:3)``.

    ``function`` is that of the first cause, with its location.
    """
    program = safe_text(account.program, _MAX_PROGRAM_LENGTH) or "The command"
    took = f"{program} took {duration_text(account.seconds)}"
    if not account.causes:
        own_seconds = account.seconds - account.run_queue_seconds
        is_spread = own_seconds >= MIN_NOTABLE_SECONDS and account.was_sampled
        return f"{took}. {NOTHING_STANDS_OUT}" if is_spread else took
    cause = account.causes[0]
    if cause.doing == IMPORTING and not cause.is_in_function:
        function = None
    seconds = cause.weight if function is None else function.total_share * account.outline.total
    start = f"{took}: {duration_text(seconds)} "
    phrases = _phrases(cause, function, MAX_HEADLINE_LENGTH - len(start))
    headlines = [start + phrase for phrase in phrases]
    if account.run_queue_seconds > seconds:
        starved = f", {duration_text(account.run_queue_seconds)} without a CPU"
        with_names = headlines[:-1] or headlines  # The shortest one may have no function.
        headlines = [each + starved for each in with_names] + headlines
    return safe_text(first_that_fits(*headlines))


def _phrases(part: Part, function: AppFunction | None, width: int) -> Iterator[str]:
    """Yield what happened in a part, from the most detailed form to the shortest."""
    if part.doing is not None and isinstance(part.doing.about, InChildren):
        yield "in " + commands_text(part.doing.about, width - len("in "))
    elif part.doing == IMPORTING and function is None:
        yield "importing modules"
    elif part.state in (None, ThreadState.ON_CPU):
        subjects = places(function) if function else map(function_name, part.chain[-1:])
        yield from (f"in {subject.removeprefix('in ')}" for subject in subjects)
        yield "computing"
    else:
        waiting = waiting_text(part.state)
        yield from (f"{waiting} in {place}" for place in places(function)) if function else ()
        yield waiting


def commands_text(children: InChildren, width: int) -> str:
    """Return a child's command line, and how many there were like it."""
    runs = f"{len(children.spans):,} commands like " if len(children.spans) > 1 else ""
    return runs + _fitted_command(children.command, width - len(runs))


def _fitted_command(command: str, width: int) -> str:
    """Shorten a command line. Its options go first, and its last operands stay."""
    if len(command) <= width:
        return command
    program, *arguments = command.split() or [""]
    operands = [word.rpartition("/")[2] for word in arguments if not word.startswith("-")]
    while len(operands) > 1 and len(" ".join([program, "…", *operands])) > width:
        del operands[0]
    return safe_text(" ".join([program, "…", *operands]), max(width, 1))
